//! Simple tokens: random strings that every member learns from the Raft log.
//!
//! Each member expires a token independently, based on when it was last used on that member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::ids::LogIndex;
use kontiki_base::limits;
use kontiki_mvcc::auth::{AuthReply, RevokedTokens};
use parking_lot::{Mutex, MutexGuard};

/// Returns the index of the log entry that issued a token, or `None` if the token is malformed.
pub(super) fn token_index(token: &str) -> Option<LogIndex> {
    let (prefix, index) = token.split_once('.')?;
    let is_valid =
        !prefix.is_empty() && !index.is_empty() && index.bytes().all(|b| b.is_ascii_digit());
    is_valid.then(|| index.parse().ok().map(LogIndex::new))?
}

#[derive(Debug)]
struct TokenEntry {
    user: String,
    expires_at: MonoTime,
}

#[derive(Debug, Default)]
struct TokenTable {
    entries: BTreeMap<String, TokenEntry>,
    /// The same tokens, ordered by expiry.
    by_expiry: BTreeSet<(MonoTime, String)>,
}

impl TokenTable {
    fn insert(&mut self, token: String, user: String, expires_at: MonoTime) {
        self.remove(&token);
        self.by_expiry.insert((expires_at, token.clone()));
        self.entries.insert(token, TokenEntry { user, expires_at });
    }

    fn remove(&mut self, token: &str) {
        if let Some(entry) = self.entries.remove(token) {
            self.by_expiry.remove(&(entry.expires_at, token.to_owned()));
        }
    }

    fn remove_expired(&mut self, now: MonoTime) {
        while let Some((expires_at, _)) = self.by_expiry.first()
            && *expires_at <= now
            && let Some((_, token)) = self.by_expiry.pop_first()
        {
            self.entries.remove(&token);
        }
    }

    fn retain(&mut self, predicate: impl Fn(&TokenEntry) -> bool) {
        self.entries.retain(|token, entry| {
            let retained = predicate(entry);
            if !retained {
                self.by_expiry.remove(&(entry.expires_at, token.clone()));
            }
            retained
        });
    }
}

/// Holds the simple tokens and tracks changes to the auth state. The apply thread updates it.
#[derive(Debug)]
pub(crate) struct TokenStore {
    tokens: Mutex<TokenTable>,
    ttl: Duration,
    /// Incremented on every change to users, roles or permissions.
    generation: AtomicU64,
    /// Set while the readable state may be newer than `generation`.
    change_pending: AtomicBool,
}

impl TokenStore {
    /// Creates a store whose tokens expire `ttl` after their last use.
    pub(crate) fn new(ttl: Duration) -> Self {
        Self {
            tokens: Mutex::default(),
            ttl,
            generation: AtomicU64::new(0),
            change_pending: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, TokenTable> {
        self.tokens.lock()
    }

    /// Returns a value that changes whenever users, roles or permissions may have changed. While a
    /// change is pending, every call returns a new value.
    pub(super) fn generation(&self) -> u64 {
        if self.change_pending.load(Ordering::Acquire) {
            return self.generation.fetch_add(1, Ordering::AcqRel) + 1;
        }
        self.generation.load(Ordering::Acquire)
    }

    /// Signals that an auth change is about to become readable, before [`Self::on_applied`] or
    /// [`Self::on_snapshot_installed`] reports it.
    pub(crate) fn mark_change_pending(&self) {
        self.change_pending.store(true, Ordering::Release);
    }

    /// Records a batch's changes to users and tokens. The batch is already readable.
    pub(crate) fn on_applied(&self, replies: &[AuthReply], now: MonoTime) {
        for reply in replies {
            match reply {
                AuthReply::Token { token, user } => self.add_token(token, user, now),
                AuthReply::Changed {
                    revoked: invalidated,
                } => {
                    self.generation.fetch_add(1, Ordering::AcqRel);
                    match invalidated {
                        RevokedTokens::None => {}
                        RevokedTokens::Users(users) => {
                            self.lock().retain(|entry| !users.contains(&entry.user))
                        }
                        RevokedTokens::All => self.lock().retain(|_| false),
                    }
                }
            }
        }
        if !replies.is_empty() {
            self.change_pending.store(false, Ordering::Release);
        }
    }

    /// Drops all tokens after a snapshot has replaced the state. It is unknown which were issued or
    /// revoked in between, so all clients must authenticate again.
    pub(crate) fn on_snapshot_installed(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        self.change_pending.store(false, Ordering::Release);
        self.lock().retain(|_| false);
    }

    fn add_token(&self, token: &str, user: &str, now: MonoTime) {
        let mut tokens = self.lock();
        tokens.remove_expired(now);
        if tokens.entries.len() >= limits::MAX_AUTH_TOKENS
            && let Some((_, oldest)) = tokens.by_expiry.pop_first()
        {
            tokens.entries.remove(&oldest);
        }
        tokens.insert(token.to_owned(), user.to_owned(), now.plus(self.ttl));
    }

    /// Returns a token's user and restarts its TTL.
    pub(super) fn lookup_and_refresh(&self, token: &str, now: MonoTime) -> Option<String> {
        let mut tokens = self.lock();
        let entry = tokens.entries.get(token)?;
        if entry.expires_at <= now {
            tokens.remove(token);
            return None;
        }
        let user = entry.user.clone();
        tokens.insert(token.to_owned(), user.clone(), now.plus(self.ttl));
        Some(user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    fn issued(token: &str, user: &str) -> AuthReply {
        AuthReply::Token {
            token: token.into(),
            user: user.into(),
        }
    }

    fn store_with(tokens: &[(&str, &str)]) -> TokenStore {
        let store = TokenStore::new(Duration::from_secs(300));
        store.on_applied(
            &tokens
                .iter()
                .map(|(token, user)| issued(token, user))
                .collect::<Vec<_>>(),
            at(0),
        );
        store
    }

    #[test]
    fn token_ttl_restarts_on_use() {
        let store = store_with(&[("t.1", "alice")]);
        for now in [0, 299, 598] {
            assert_eq!(
                store.lookup_and_refresh("t.1", at(now)).as_deref(),
                Some("alice"),
                "{now}"
            );
        }
        assert_eq!(
            store.lookup_and_refresh("t.1", at(898)),
            None,
            "300 seconds after the last use"
        );
        assert_eq!(
            store.lookup_and_refresh("t.1", at(598)),
            None,
            "an expired token stays expired"
        );
        assert_eq!(store.lock().by_expiry.len(), 0);
    }

    #[test]
    fn auth_changes_and_snapshots_invalidate_tokens() {
        let store = store_with(&[("a.1", "alice"), ("a.2", "alice"), ("b.3", "bob")]);
        let before = store.generation();
        store.on_applied(
            &[AuthReply::Changed {
                revoked: RevokedTokens::Users(vec!["alice".into()]),
            }],
            at(1),
        );
        assert_ne!(store.generation(), before);
        store.mark_change_pending();
        assert_ne!(
            store.generation(),
            store.generation(),
            "reads must not be cached while a change is pending"
        );
        store.on_applied(&[issued("b.4", "bob")], at(1));
        assert_eq!(store.generation(), store.generation());
        assert_eq!(
            [
                store.lookup_and_refresh("a.1", at(1)),
                store.lookup_and_refresh("a.2", at(1)),
                store.lookup_and_refresh("b.3", at(1))
            ],
            [None, None, Some("bob".into())]
        );
        store.on_applied(
            &[AuthReply::Changed {
                revoked: RevokedTokens::All,
            }],
            at(1),
        );
        assert_eq!(store.lookup_and_refresh("b.3", at(1)), None);
        store.on_applied(&[issued("c.4", "carol")], at(1));
        store.on_snapshot_installed();
        assert_eq!(
            store.lookup_and_refresh("c.4", at(1)),
            None,
            "a snapshot was installed"
        );
    }

    #[test]
    fn token_count_is_bounded() {
        let store = store_with(&[]);
        for n in 0..=limits::MAX_AUTH_TOKENS {
            store.on_applied(
                &[issued(&format!("t.{n}"), "alice")],
                at(0).plus(Duration::from_micros(u64::try_from(n).unwrap())),
            );
        }
        assert_eq!(store.lock().entries.len(), limits::MAX_AUTH_TOKENS);
        assert_eq!(
            store.lookup_and_refresh("t.0", at(1)),
            None,
            "the token closest to expiry is evicted"
        );
        assert!(store.lookup_and_refresh("t.1", at(1)).is_some());
    }

    #[test]
    fn malformed_tokens_have_no_index() {
        assert_eq!(token_index("abc.12"), Some(LogIndex::new(12)));
        for bad in [
            "",
            "abc",
            "abc.",
            ".1",
            "abc.x",
            "abc.1.2",
            "abc.-1",
            "abc.99999999999999999999999",
        ] {
            assert_eq!(token_index(bad), None, "{bad}");
        }
    }
}
