//! Service account issuer discovery: the OpenID configuration and the JWKS with which external
//! systems verify tokens.

use axum::body::Body;
use http::{HeaderValue, Method, Response, header};
use kontiki_registry::status::Status;
use kontiki_tree::json;

use crate::authn::TokenIssuer;
use crate::error::Result;
use crate::response::basic::respond;

const OPENID_CONFIGURATION_PATH: &str = "/.well-known/openid-configuration";
const JWKS_PATH: &str = "/openid/v1/jwks";

/// The paths that this module serves.
pub(crate) const PATHS: &[&str] = &[OPENID_CONFIGURATION_PATH, JWKS_PATH];

/// Serves one of [`PATHS`]. Returns `None` for any other path.
pub(crate) async fn serve(
    issuer: &TokenIssuer,
    method: &Method,
    path: &str,
) -> Option<Result<Response<Body>>> {
    if !PATHS.contains(&path) {
        return None;
    }
    if method != Method::GET && method != Method::HEAD {
        return Some(Err(Status::method_not_allowed()));
    }
    Some(serve_document(issuer, path).await)
}

async fn serve_document(issuer: &TokenIssuer, path: &str) -> Result<Response<Body>> {
    let (content_type, document) = if path == JWKS_PATH {
        // Create a signing key if there is none, because the caller wants to know which key will
        // sign tokens.
        let key_set = issuer.signing_keys().await?;
        (
            "application/jwk-set+json",
            json!({"keys": key_set.to_jwks()}),
        )
    } else {
        let name = issuer.name();
        let configuration = json!({
            "issuer": name,
            // A client that found this document under the issuer's URL can also reach the keys
            // there.
            "jwks_uri": format!("{}{JWKS_PATH}", name.trim_end_matches('/')),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": [serde_json::json!(issuer.signing_algorithm())],
        });
        ("application/json", configuration)
    };
    let mut response = respond(200, content_type, document.to_string());
    response.headers_mut().insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("public, max-age=3600"),
    );
    Ok(response)
}
