//! The connection settings of a webhook or an aggregated API server, which is reached at a URL or
//! through a Service, always over TLS.

use base64::Engine as _;
use kontiki_tree::Value;

use crate::json::{int_at, str_at};

/// Why a `clientConfig` cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientConfigError {
    #[error("caBundle: {0}")]
    CaBundle(base64::DecodeError),
    #[error("invalid URL {0:?}: the scheme must be https")]
    NotHttps(String),
    #[error("invalid URL {0:?}: the port must be a number from 0 to 65535")]
    InvalidPort(String),
    #[error("invalid URL {0:?}: the host is missing")]
    MissingHost(String),
}

const DEFAULT_HTTPS_PORT: u16 = 443;

/// The address of a webhook or an aggregated API server, and the CA bundle that verifies its
/// certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientConfig {
    /// The host name that the server's certificate must be valid for.
    pub host: String,
    /// The port from the URL, or the Service's port.
    pub port: u16,
    /// The request path, starting with `/`.
    pub path: String,
    /// The namespace and name of the Service, or `None` for a URL.
    pub service: Option<(String, String)>,
    /// The PEM-encoded CA certificates that verify the server. If empty, the system roots are used.
    pub ca_bundle: Vec<u8>,
    /// The host and optional port as they appear in URLs and in the `Host` header.
    pub host_port: String,
}

impl ClientConfig {
    /// Parses a `clientConfig`, or the `spec` of an `APIService`.
    ///
    /// # Errors
    /// Fails if the CA bundle is not base64 or the URL is invalid.
    pub fn parse(config: &Value) -> Result<Self, ClientConfigError> {
        let ca_bundle = match config["caBundle"].as_str() {
            Some(text) => base64::engine::general_purpose::STANDARD
                .decode(text)
                .map_err(ClientConfigError::CaBundle)?,
            None => Vec::new(),
        };
        let service = &config["service"];
        if service.is_object() {
            let namespace = str_at(service, &["namespace"]);
            let name = str_at(service, &["name"]);
            let port = int_at(service, &["port"])
                .and_then(|p| u16::try_from(p).ok())
                .unwrap_or(DEFAULT_HTTPS_PORT);
            let host = format!("{name}.{namespace}.svc");
            let path = format!("/{}", str_at(service, &["path"]).trim_start_matches('/'));
            return Ok(Self {
                host_port: format!("{host}:{port}"),
                service: Some((namespace.into(), name.into())),
                host,
                port,
                path,
                ca_bundle,
            });
        }
        let url = str_at(config, &["url"]);
        let (_, rest) = url
            .trim_end_matches(['?', '#'])
            .split_once("://")
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("https"))
            .ok_or_else(|| ClientConfigError::NotHttps(url.into()))?;
        let (host_port, path) = rest
            .find('/')
            .map_or((rest, "/"), |index| rest.split_at(index));
        let (host, port) = match host_port.rsplit_once(':') {
            // The colons of an IPv6 address are inside brackets.
            Some((host, port)) if !port.ends_with(']') => (
                host,
                port.parse()
                    .map_err(|_| ClientConfigError::InvalidPort(url.into()))?,
            ),
            _ => (host_port, DEFAULT_HTTPS_PORT),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if host.is_empty() {
            return Err(ClientConfigError::MissingHost(url.into()));
        }
        Ok(Self {
            host: host.into(),
            port,
            path: path.into(),
            service: None,
            ca_bundle,
            host_port: host_port.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn client_config_parses_urls_and_service_references() {
        let url = |url: &str| {
            ClientConfig::parse(&json!({"url": url}))
                .map(|config| (config.host.clone(), config.port, config.path.clone()))
        };
        let expected = |host: &str, port, path: &str| Ok((host.to_owned(), port, path.to_owned()));
        assert_eq!(url("https://a.b"), expected("a.b", 443, "/"));
        assert_eq!(url("https://a.b:8443/x/y"), expected("a.b", 8443, "/x/y"));
        assert_eq!(url("https://[::1]:8443/x"), expected("::1", 8443, "/x"));
        assert_eq!(url("https://[::1]"), expected("::1", 443, "/"));
        for bad in ["http://a.b", "https://", "https://a:b", "a.b"] {
            assert!(url(bad).is_err(), "{bad}");
        }
        let service = ClientConfig::parse(
            &json!({"service": {"namespace": "n", "name": "s", "path": "/p"}, "caBundle": "eA=="}),
        )
        .unwrap();
        assert_eq!(
            (
                service.host_port.as_str(),
                service.path.as_str(),
                service.ca_bundle.as_slice()
            ),
            ("s.n.svc:443", "/p", b"x".as_slice())
        );
        assert!(ClientConfig::parse(&json!({"url": "https://a", "caBundle": "%"})).is_err());
    }
}
