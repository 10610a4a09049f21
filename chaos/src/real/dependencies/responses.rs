//! The responses of the mocks.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::Frame;
use kontiki_experiment::fault::Dependency;
use serde_json::{Value, json};

use super::objects::AGGREGATED_GROUP;
use crate::check::kube::array_at;

/// How long a slow mock takes to answer: longer than many clients wait, but within the default
/// timeout of a webhook.
pub(super) const SLOW_RESPONSE_DELAY: Duration = Duration::from_secs(6);

/// What a mock answers if it answers nonsense.
pub(super) const WEB_PAGE: &str = "<h1>It works!</h1>";

/// The length of the compression flag and the size that precede a gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

/// A KMS `StatusResponse`: version `v2`, healthz `ok` and key ID `k`.
const KMS_STATUS: &[u8] = b"\x0a\x02v2\x12\x02ok\x1a\x01k";

/// The key ID `k`, as field 2 of a KMS `EncryptResponse`.
const KMS_KEY_ID: &[u8] = b"\x12\x01k";

/// An S3 client trusts only the host's CAs, so the bucket has no TLS.
pub(super) const fn has_tls(which: Dependency) -> bool {
    !is_grpc(which) && !matches!(which, Dependency::BackupBucket)
}

const fn is_grpc(which: Dependency) -> bool {
    matches!(
        which,
        Dependency::Kms | Dependency::Otlp | Dependency::AutoscalerProvider
    )
}

/// Returns the response of the mock at `url` to a request.
pub(super) fn respond(which: Dependency, url: &str, path: &str, body: &[u8]) -> Response {
    let review = || serde_json::from_slice::<Value>(body).unwrap_or_default();
    let json = match which {
        Dependency::Kms => return grpc_response(&kms_message(path, body)),
        // An empty message accepts all spans, and lists no node groups.
        _ if is_grpc(which) => return grpc_response(&[]),
        Dependency::AdmissionWebhook => answer_review(&review(), json!({"allowed": true})),
        Dependency::ConversionWebhook => convert(&review()),
        Dependency::AggregatedApi if path == format!("/apis/{AGGREGATED_GROUP}/v1") => json!({
            "apiVersion": "v1",
            "kind": "APIResourceList",
            "groupVersion": format!("{AGGREGATED_GROUP}/v1"),
            "resources": [],
        }),
        Dependency::AggregatedApi => return StatusCode::NOT_FOUND.into_response(),
        // One document serves as both the discovery document and the key set.
        Dependency::Oidc => json!({
            "issuer": url,
            "jwks_uri": format!("{url}/keys"),
            "keys": [{"kty": "RSA", "kid": "known", "n": "w".repeat(342), "e": "AQAB"}],
        }),
        _ => json!({}),
    };
    Json(json).into_response()
}

fn answer_review(review: &Value, mut response: Value) -> Value {
    response["uid"] = review["request"]["uid"].clone();
    json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})
}

fn convert(review: &Value) -> Value {
    let mut objects = array_at(review, "/request/objects").to_vec();
    for object in &mut objects {
        object["apiVersion"] = review["request"]["desiredAPIVersion"].clone();
    }
    let response = json!({"result": {"status": "Success"}, "convertedObjects": objects});
    answer_review(review, response)
}

/// The plugin's ciphertext is the plaintext. Both are field 1 of their messages, and a later field
/// overrides an earlier one, so the response is the request with the key ID appended.
fn kms_message(path: &str, body: &[u8]) -> Vec<u8> {
    if path.ends_with("/Status") {
        return KMS_STATUS.to_vec();
    }
    [
        body.get(GRPC_PREFIX_BYTES..).unwrap_or_default(),
        KMS_KEY_ID,
    ]
    .concat()
}

fn grpc_response(message: &[u8]) -> Response {
    let size = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let data = [&[0][..], &size.to_be_bytes(), message].concat();
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = [Frame::data(data.into()), Frame::trailers(trailers)];
    let body = Body::new(GrpcBody(frames.into_iter()));
    ([(CONTENT_TYPE, "application/grpc")], body).into_response()
}

/// A message and the trailers.
struct GrpcBody(std::array::IntoIter<Frame<Bytes>, 2>);

impl http_body::Body for GrpcBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.next().map(Ok))
    }
}
