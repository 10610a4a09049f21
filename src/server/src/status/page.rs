//! Serves the web console's single page. The page contains no cluster data, so it needs no
//! authorization. It calls the API with its user's credentials.

use axum::Router;
use axum::http::header;
use axum::response::Html;
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

const PAGE: &str = include_str!("console/page.html");
/// The files share one scope. The last one starts the page.
const SCRIPT: &str = concat!(
    include_str!("console/dom.js"),
    include_str!("console/api.js"),
    include_str!("console/yaml.js"),
    include_str!("console/objects.js"),
    include_str!("console/timeline.js"),
    include_str!("console/main.js"),
);

/// Returns the route for `/console`.
pub fn route() -> Router {
    // The Content Security Policy allows only this script, so that object names and logs cannot
    // inject another.
    let hash = STANDARD.encode(Sha256::digest(SCRIPT));
    let page = Bytes::from(PAGE.replace("<script>", &format!("<script>{SCRIPT}")));
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{hash}'; style-src 'unsafe-inline'; connect-src \
         'self'; frame-ancestors 'none'"
    );
    Router::new().route(
        "/console",
        get(|| async { ([(header::CONTENT_SECURITY_POLICY, policy)], Html(page)) }),
    )
}
