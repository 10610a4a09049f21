//! [`Subresources`]: what the subresources read and call.

use std::sync::Arc;

use kontiki_base::env::Env;

use crate::admission::AdmissionChain;
use crate::authn::{Authenticator, TokenIssuer};
use crate::authz::Authorizer;
use crate::extensions::Aggregator;
use crate::storage::Storage;
use crate::verbs::Verbs;

/// The subresources and reviews, for both front ends.
pub(crate) struct Subresources {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) issuer: Arc<TokenIssuer>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) admission: Arc<AdmissionChain>,
    pub(crate) aggregator: Arc<Aggregator>,
    pub(crate) verbs: Arc<Verbs>,
}
