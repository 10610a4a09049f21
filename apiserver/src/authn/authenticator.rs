//! [`Authenticator`]: tries a client certificate, then static tokens, service account tokens,
//! bootstrap tokens, OIDC providers and the token webhook.

use std::sync::Arc;

use http::HeaderMap;
use kontiki_base::env::Env;
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;

use super::bootstrap_token;
use super::config::Authenticators;
use super::credentials::{self, Credentials, StaticTokens};
use super::error::TokenError;
use super::service_account::issuer::TokenIssuer;
use super::webhook::TokenWebhook;
use crate::error::Result;
use crate::storage::Storage;
use crate::util::env::EnvExt as _;

/// Determines the user of a request.
pub(crate) struct Authenticator {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) static_tokens: StaticTokens,
    pub(crate) issuer: Arc<TokenIssuer>,
    /// The OIDC providers, and the paths that allow anonymous access.
    pub(crate) authenticators: Arc<Authenticators>,
    pub(crate) token_webhook: Option<Arc<TokenWebhook>>,
    pub(crate) reject_anonymous: bool,
    /// Prefix of the paths whose handlers check their own credentials.
    pub(crate) exempt_prefix: Option<&'static str>,
}

impl Authenticator {
    /// Authenticates a request. An invalid token is rejected even where anonymous requests are
    /// allowed.
    pub(crate) async fn authenticate_request(
        &self,
        certificate: Option<&User>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<User> {
        match credentials::authenticate(certificate, headers, &self.static_tokens)? {
            Credentials::User(user)
                if user == User::anonymous() && !self.allows_anonymous(path) =>
            {
                Err(Status::unauthorized())
            }
            Credentials::User(user) => Ok(user),
            Credentials::Token(token) => self
                .authenticate_token(&token, self.issuer.audiences())
                .await
                .map(|(user, _)| user)
                .map_err(TokenError::into_status),
        }
    }

    /// Returns a token's user and those of `audiences` that the token is valid for. A token that
    /// this cluster issued is never sent to an external authenticator.
    pub(crate) async fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<(User, Vec<String>), TokenError> {
        let mut result = self.issuer.authenticate(token, audiences).await;
        if matches!(result, Err(TokenError::Unrecognized)) {
            let now = self.env.now_seconds();
            result = Box::pin(bootstrap_token::authenticate(&self.storage, token, now))
                .await
                .map(|user| (user, Vec::new()));
        }
        for provider in &self.authenticators.current().providers {
            if matches!(result, Err(TokenError::Unrecognized)) {
                result = Box::pin(provider.authenticate(&*self.env, token))
                    .await
                    .map(|user| (user, Vec::new()));
            }
        }
        if let (Err(TokenError::Unrecognized), Some(webhook)) = (&result, &self.token_webhook) {
            result = Box::pin(webhook.authenticate(&*self.env, token, audiences)).await;
        }
        let (user, token_audiences) = result?;
        // A token without audiences is valid for this API server.
        let mut matched = if token_audiences.is_empty() {
            self.issuer.audiences().to_vec()
        } else {
            token_audiences
        };
        matched.retain(|audience| audiences.contains(audience));
        if matched.is_empty() {
            Err(TokenError::Invalid(
                "the token is not valid for the requested audiences".into(),
            ))
        } else {
            Ok((user, matched))
        }
    }

    /// Returns whether a request for this path needs no credentials.
    fn allows_anonymous(&self, path: &str) -> bool {
        self.exempt_prefix
            .is_some_and(|prefix| path.starts_with(prefix))
            || !self.reject_anonymous && self.authenticators.current().allows_anonymous(path)
    }
}
