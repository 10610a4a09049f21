//! Meters the body of a response, which is produced after the handler has returned.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_body::{Frame, SizeHint};
use kontiki_proto::memory::{Account, Charge, SMALL_BYTES};

use super::meter::Meter;

type NextFrame = Option<Result<Frame<Bytes>, axum::Error>>;

/// Releases the current request's work memory, and counts its response instead.
pub(crate) fn metered(body: Body) -> Body {
    let Some(meter) = Meter::current() else {
        return body;
    };
    let length = body.size_hint().lower() as usize;
    let unpolled = (length > SMALL_BYTES).then(|| meter.account.hold(length));
    meter.account.release_work(0);
    *meter.objects() = Default::default();
    Body::new(MeteredBody {
        body,
        in_pool: None,
        unpolled,
        meter,
    })
}

struct MeteredBody {
    /// Empty while the pool has it.
    body: Body,
    in_pool: Option<BoxFuture<'static, (Body, NextFrame)>>,
    /// Covers a complete body until the connection asks for it.
    unpolled: Option<Charge>,
    meter: Arc<Meter>,
}

/// A frame replaces the memory that was reserved to produce it.
fn poll_tracked(body: &mut Body, account: &Account, context: &mut Context<'_>) -> Poll<NextFrame> {
    let frame = ready!(Pin::new(body).poll_frame(context));
    let frame = frame.map(|frame| Ok(frame?.map_data(|data| account.track(data))));
    account.release_work(0);
    Poll::Ready(frame)
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        let Self {
            body,
            in_pool,
            unpolled,
            meter,
        } = self.get_mut();
        let _unpolled = unpolled.take();
        if in_pool.is_none() {
            ready!(meter.account.poll_writable(context));
            if body.size_hint().exact().is_some() {
                return meter.enter(|| poll_tracked(body, &meter.account, context));
            }
            if !meter.must_leave_worker()
                && let Some(poll) =
                    meter.poll_on_worker(|| poll_tracked(body, &meter.account, context))
            {
                return poll;
            }
        }
        let producing = in_pool.get_or_insert_with(|| {
            let mut body = std::mem::take(body);
            let account = meter.account.clone();
            meter.move_to_pool(Box::pin(async move {
                let frame = poll_fn(|context| poll_tracked(&mut body, &account, context)).await;
                (body, frame)
            }))
        });
        let (returned, frame) = ready!(producing.poll_unpin(context));
        *body = returned;
        *in_pool = None;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.in_pool.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.in_pool {
            None => self.body.size_hint(),
            Some(_) => SizeHint::default(),
        }
    }
}
