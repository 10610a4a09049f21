//! Applies a command to the state. The resulting changes and outcome are the same on every member.
//!
//! An empty store is at revision 1. A command that changes at least one key creates exactly one
//! revision, in which its changes are ordered by sub-revision. A command that changes no key, or
//! that fails, creates no revision. A failed command leaves nothing in the batch.
//!
//! Events carry no `prev`, because reading the replaced value would cost more than the rest of a
//! put. For a watcher that requests it, the caller reads it from history with
//! [`read_prev_kv`](crate::read::history::read_prev_kv).
//!
//! - `ops`: put, delete and compact.
//! - [`txn`]: evaluates transactions.

pub(crate) mod ops;
pub mod txn;

use kontiki_base::ids::{LogPos, Revision};
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::KvError;
use kontiki_base::{check, mutant};

use crate::command::{Command, Outcome, Reply, validate};
use crate::storage::state::{self, ReadError};
use crate::storage::view::{Batch, Overlay, View, ViewError};
use crate::storage::write::Writer;
use crate::{alarm, auth, lease};

/// Applies one command to `view` overlaid with `out`, and adds the command's changes to `out`.
///
/// # Errors
/// Fails only if the state cannot be read. `out` is then unusable and the member must stop. All
/// other failures are reported in the [`Outcome`].
pub fn apply(
    view: &dyn View,
    log_pos: LogPos,
    cmd: &Command,
    out: &mut Batch,
) -> Result<Outcome, ViewError> {
    apply_command(view, log_pos, cmd, out, true)
}

/// Like [`apply`], for a command whose reply is not needed: on members other than the proposer, and
/// during replay after a restart.
///
/// The changes, events and failures are the same, but data that would be read only for the reply is
/// omitted from it.
///
/// # Errors
/// See [`apply`].
pub fn apply_without_reply(
    view: &dyn View,
    log_pos: LogPos,
    cmd: &Command,
    out: &mut Batch,
) -> Result<Outcome, ViewError> {
    apply_command(view, log_pos, cmd, out, false)
}

fn apply_command(
    view: &dyn View,
    log_pos: LogPos,
    cmd: &Command,
    out: &mut Batch,
    needs_reply: bool,
) -> Result<Outcome, ViewError> {
    let begin = state::current_revisions(&Overlay {
        base: view,
        batch: out,
    })?;
    let mut writer = Writer::new(view, out, begin, needs_reply);
    let reply = match execute(&mut writer, log_pos, cmd) {
        Ok(reply) => Ok(reply),
        Err(ReadError::Kv(error)) => Err(error),
        Err(ReadError::View(error)) => return Err(error),
    };
    let (revision, events) = writer.finish();
    let outcome = Outcome {
        reply,
        events,
        revision,
    };
    check_outcome(cmd, log_pos, begin.revision, &outcome);
    Ok(outcome)
}

/// These checks are not fatal. All members would fail them alike, and again after every restart.
fn check_outcome(cmd: &Command, log_pos: LogPos, before: Revision, outcome: &Outcome) {
    let after = outcome.revision;
    let is_consistent = match outcome.events.last() {
        None => after == before,
        Some(last) => {
            outcome.reply.is_ok() && after == before.next() && last.kv.mod_revision == after
        }
    };
    check!(
        Invariant::OneRevisionPerCommand,
        is_consistent,
        "{log_pos:?} went from revision {before} to {after} with {} events and error {:?}",
        outcome.events.len(),
        outcome.reply.as_ref().err()
    );
    if let Command::Txn {
        fence: Some(term), ..
    }
    | Command::LeaseExpire { term, .. } = cmd.inner()
    {
        check!(
            Invariant::FencedWrites,
            *term == log_pos.term || outcome.reply.is_err(),
            "a command of term {term} was executed at {log_pos:?}"
        );
    }
}

fn execute(writer: &mut Writer<'_>, log_pos: LogPos, cmd: &Command) -> Result<Reply, ReadError> {
    let (auth_info, cmd) = match cmd {
        Command::Authenticated { auth_info, command } => (Some(auth_info), command.as_ref()),
        cmd => (None, cmd),
    };
    match cmd {
        // Mutant M44: the fence of a controller's write is not checked.
        Command::Txn {
            fence: Some(given), ..
        } if mutant!("M44", *given != log_pos.term, false) => {
            return Err(KvError::Fenced {
                given: *given,
                current: log_pos.term,
            }
            .into());
        }
        // Mutant M23: a deposed leader can expire a lease by its own clock.
        Command::LeaseExpire { term, .. } if mutant!("M23", *term != log_pos.term, false) => {
            return Err(KvError::Fenced {
                given: *term,
                current: log_pos.term,
            }
            .into());
        }
        _ => validate::check_well_formed(cmd)?,
    }
    // Validation comes first, so a malformed command gets the same error for every user.
    if let Some(auth_info) = auth_info {
        auth::authorize_command(&writer.view(), auth_info, cmd)?;
    }
    alarm::check_command(&alarm::list(&writer.view())?, cmd)?;
    Ok(match cmd {
        Command::Put(req) => Reply::Put(ops::put(writer, req)?),
        Command::Delete(req) => Reply::Delete(ops::delete(writer, req)?),
        Command::Txn { txn, .. } => Reply::Txn(txn::execute(writer, txn)?),
        Command::LeaseGrant { id, ttl } => Reply::LeaseGrant {
            id: *id,
            ttl: lease::grant(writer, *id, *ttl, log_pos.index)?,
        },
        Command::LeaseRevoke { id } => {
            lease::revoke(writer, *id)?;
            Reply::LeaseRevoke
        }
        Command::LeaseExpire {
            id, granted_up_to, ..
        } => {
            lease::expire(writer, *id, *granted_up_to)?;
            Reply::LeaseRevoke
        }
        Command::Compact { revision } => {
            ops::compact(writer, *revision)?;
            Reply::Compact
        }
        Command::Alarm { raise, alarm } => {
            Reply::Alarm(alarm::raise_or_disarm(writer, *raise, *alarm)?)
        }
        Command::Auth(command) => Reply::Auth(auth::change::execute(writer, log_pos, command)?),
        Command::Authenticated { .. } => {
            return Err(KvError::Internal(
                "an authenticated command is nested inside another".to_owned(),
            )
            .into());
        }
    })
}
