//! The memory that a server spends on its clients, on all of its ports.
//!
//! Each connection and each request has an [`Account`] in the server's [`Budget`], and each account
//! has a [`Holder`], among whom the budget is shared. An account records three kinds of use:
//!
//! - **Open**: the state of a connection or a stream. Beyond the holder's share it is refused.
//! - **Work**: bodies and decoded objects. Beyond the holder's share the request waits.
//! - **Output**: what waits for the client to read it. It already exists, so it is never refused,
//!   but it takes from the same share as work.
//!
//! A request learns step by step how much it needs, so several can fill a share and all need more.
//! One request of each holder may therefore exceed the share. A request that is larger than a whole
//! share needs the *overflow*, which serves one at a time. Holders take turns at it.
//!
//! - `buffers`: the buffers in which tonic decodes and encodes the messages of a stream.
//! - `account`: the budget and its accounts.
//! - `ledger`: the rules, without locks or clocks.

mod account;
mod buffers;
mod ledger;

pub use account::{Account, Budget, Charge, SMALL_BYTES};
pub use buffers::{MessageBuffer, ReceiveBuffer};
pub use ledger::{Class, Demand, Holder, Limits, Refusal, Usage};
