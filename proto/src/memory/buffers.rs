//! Accounts for tonic's buffers, which grow to a stream's largest message and never shrink.

use super::account::{Account, SMALL_BYTES};
use super::ledger::Refusal;

/// A buffer doubles when it grows, and the message also exists in decoded form.
const COPIES: usize = 3;

/// A buffer for messages whose sizes are known.
#[derive(Debug)]
pub struct MessageBuffer {
    account: Account,
    largest: usize,
}

impl MessageBuffer {
    /// Starts with a buffer for small messages, which is part of any stream.
    pub const fn new(account: Account) -> Self {
        Self {
            account,
            largest: SMALL_BYTES,
        }
    }

    /// Records a message.
    ///
    /// # Errors
    /// Fails if the buffer outgrows the holder's share. The stream must then end.
    pub fn fit(&mut self, bytes: usize) -> Result<(), Refusal> {
        if bytes > self.largest {
            self.account.keep(COPIES * (bytes - self.largest))?;
            self.largest = bytes;
        }
        Ok(())
    }
}

/// The buffer for a request body that nobody has split into messages yet. All that has arrived
/// since the last response counts as one message.
#[derive(Debug)]
pub struct ReceiveBuffer {
    buffer: MessageBuffer,
    max_message_bytes: usize,
    received: usize,
    sent_frames: usize,
}

impl ReceiveBuffer {
    /// `max_message_bytes` is the limit that the body's reader enforces.
    pub const fn new(account: Account, max_message_bytes: usize) -> Self {
        Self {
            buffer: MessageBuffer::new(account),
            max_message_bytes,
            received: 0,
            sent_frames: 0,
        }
    }

    /// Records a chunk of the body.
    ///
    /// # Errors
    /// See [`MessageBuffer::fit`].
    pub fn receive(&mut self, bytes: usize) -> Result<(), Refusal> {
        let sent_frames = self.buffer.account.sent_frames();
        if std::mem::replace(&mut self.sent_frames, sent_frames) != sent_frames {
            self.received = 0;
        }
        self.received = (self.received + bytes).min(self.max_message_bytes);
        self.buffer.fit(self.received)
    }
}
