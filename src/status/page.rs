//! The console: one page that holds no data, so everybody may load it. It asks the API with its user's credentials.

use axum::Router;
use axum::http::header;
use axum::response::Html;
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

const PAGE: &str = include_str!("page.html");

/// `/console`.
pub(super) fn route() -> Router {
    // The browser runs this one script and no other, whatever a name or a log holds.
    let script = PAGE.split("<script>").nth(1).and_then(|rest| rest.split("</script>").next()).unwrap_or_default();
    let hash = STANDARD.encode(Sha256::digest(script));
    let policy =
        format!("default-src 'none'; script-src 'sha256-{hash}'; style-src 'unsafe-inline'; connect-src 'self'; frame-ancestors 'none'");
    Router::new().route("/console", get(|| async { ([(header::CONTENT_SECURITY_POLICY, policy)], Html(PAGE)) }))
}
