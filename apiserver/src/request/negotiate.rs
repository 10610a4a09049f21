//! Content negotiation: the media type of a request body, and the media type and view of its
//! response.

use kontiki_registry::patch::PatchType;
use kontiki_registry::status::{Details, Status};

use crate::error::Result;

/// The supported media types, in the order in which error messages list them.
pub(crate) const MEDIA_TYPES: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];

/// A serialization format for objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MediaType {
    #[default]
    Json,
    Yaml,
    /// Kubernetes' protobuf encoding.
    Protobuf,
}

impl MediaType {
    pub(crate) const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => "application/vnd.kubernetes.protobuf",
        }
    }
}

/// The representation of an object that the `as` parameter of `Accept` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum View {
    /// The whole object.
    #[default]
    Full,
    /// A `Table`, in this version of `meta.k8s.io`.
    Table(&'static str),
    /// `PartialObjectMetadata`, in this version of `meta.k8s.io`.
    PartialMetadata(&'static str),
    /// `PartialObjectMetadataList`, in this version of `meta.k8s.io`.
    PartialMetadataList(&'static str),
}

/// The negotiated format of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResponseFormat {
    pub(crate) media: MediaType,
    pub(crate) view: View,
    /// Whether the output is indented.
    pub(crate) pretty: bool,
}

/// One clause of an `Accept` header.
struct AcceptClause<'a> {
    media: &'a str,
    params: Vec<(&'a str, &'a str)>,
    quality: f32,
}

impl AcceptClause<'_> {
    fn param(&self, name: &str) -> &str {
        self.params
            .iter()
            .find(|(k, _)| *k == name)
            .map_or("", |(_, v)| *v)
    }
}

/// Parses an `Accept` header into clauses, sorted by descending quality, and then wildcards last.
fn parse_accept(accept: &str) -> Vec<AcceptClause<'_>> {
    let mut parsed: Vec<AcceptClause<'_>> = accept
        .split(',')
        .filter_map(|clause| {
            let mut parts = clause.split(';').map(str::trim);
            let media = parts.next().filter(|m| !m.is_empty())?;
            let params: Vec<(&str, &str)> = parts
                .filter_map(|p| p.split_once('='))
                .map(|(k, v)| (k.trim(), v.trim().trim_matches('"')))
                .collect();
            let quality = params
                .iter()
                .find(|(k, _)| *k == "q")
                .and_then(|(_, v)| v.parse().ok())
                .unwrap_or(1.0);
            Some(AcceptClause {
                media,
                params,
                quality,
            })
        })
        .collect();
    let wildcards = |clause: &AcceptClause<'_>| clause.media.matches('*').count();
    parsed.sort_by(|a, b| {
        let by_quality = b.quality.total_cmp(&a.quality);
        by_quality.then_with(|| wildcards(a).cmp(&wildcards(b)))
    });
    parsed
}

fn parse_media_type(text: &str) -> Option<MediaType> {
    match text {
        "*/*" | "application/*" | "application/json" => Some(MediaType::Json),
        "application/yaml" => Some(MediaType::Yaml),
        "application/vnd.kubernetes.protobuf" => Some(MediaType::Protobuf),
        _ => None,
    }
}

fn parse_view(clause: &AcceptClause<'_>) -> Option<View> {
    let version = match clause.param("v") {
        "v1" => "v1",
        "v1beta1" => "v1beta1",
        _ => "",
    };
    match clause.param("as") {
        "" => Some(View::Full),
        _ if clause.param("g") != "meta.k8s.io" || version.is_empty() => None,
        "Table" => Some(View::Table(version)),
        "PartialObjectMetadata" => Some(View::PartialMetadata(version)),
        "PartialObjectMetadataList" => Some(View::PartialMetadataList(version)),
        _ => None,
    }
}

/// Whether objects can be sent as protobuf. Custom resources cannot, and neither can WebSockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protobuf {
    Available,
    /// Only the metadata of its objects can be sent as protobuf, and a `Status`.
    Unavailable,
}

/// Chooses the first format in an `Accept` header that the resource has.
pub(crate) fn response_format(header: &str, messages: Protobuf) -> Result<ResponseFormat> {
    if header.trim().is_empty() {
        return Ok(ResponseFormat::default());
    }
    let mut protobuf = None;
    let mut has_supported_media = false;
    for clause in parse_accept(header) {
        let Some(media) = parse_media_type(clause.media) else {
            continue;
        };
        has_supported_media = true;
        let Some(view) = parse_view(&clause) else {
            continue;
        };
        let candidate = ResponseFormat {
            media,
            view,
            pretty: matches!(clause.param("pretty"), "1" | "true"),
        };
        match (media, view) {
            (MediaType::Protobuf, View::Full) if messages == Protobuf::Unavailable => {
                protobuf = protobuf.or(Some(candidate));
            }
            (MediaType::Protobuf, View::Table(_)) => {}
            _ => return Ok(candidate),
        }
    }
    match protobuf {
        Some(candidate) => Ok(candidate),
        None if has_supported_media => Err(Status::not_acceptable(MEDIA_TYPES)),
        None => {
            let mut status = Status::not_acceptable(MEDIA_TYPES);
            status.message = format!(
                "406: Not Acceptable\n\nAvailable representations: {}",
                MEDIA_TYPES.join(", ")
            );
            Err(status.with_details(Details::default()))
        }
    }
}

/// Parses the `Content-Type` of a request body. The default is JSON.
pub(crate) fn request_media_type(header: &str) -> Result<MediaType> {
    let essence = header.split(';').next().unwrap_or_default().trim();
    match essence {
        "" | "application/json" => Ok(MediaType::Json),
        "application/yaml" => Ok(MediaType::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(MediaType::Protobuf),
        _ => Err(Status::unsupported_media(MEDIA_TYPES)),
    }
}

/// Parses the `Content-Type` of a patch. It has no default, because the same document means
/// different things in different patch types.
pub(crate) fn patch_type(header: &str) -> Result<PatchType> {
    let accepted = [
        PatchType::Json,
        PatchType::Merge,
        PatchType::Strategic,
        PatchType::ApplyYaml,
    ]
    .map(PatchType::media_type);
    PatchType::from_media_type(header).ok_or_else(|| {
        let mut status = Status::unsupported_media(&accepted);
        status.message = format!(
            "415: Unsupported Media Type\n\nAvailable representations: {}",
            accepted.join(", ")
        );
        status.with_details(Details::default())
    })
}

/// Returns `None` if the client does not prefer aggregated discovery, and otherwise whether it
/// accepts the supported version, `v2`.
pub(crate) fn wants_aggregated(header: &str) -> Option<bool> {
    let json_clauses: Vec<_> = parse_accept(header)
        .into_iter()
        .filter(|c| c.media == "application/json")
        .collect();
    let first = json_clauses.first()?;
    let is_discovery = |c: &AcceptClause<'_>| {
        c.param("as") == "APIGroupDiscoveryList" && c.param("g") == "apidiscovery.k8s.io"
    };
    if !is_discovery(first) {
        return None;
    }
    match json_clauses
        .iter()
        .find(|c| !is_discovery(c) || c.param("v") == "v2")
    {
        Some(clause) => Some(is_discovery(clause)),
        None => Some(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_acceptable_clause_wins() {
        let negotiated = |h: &str| {
            response_format(h, Protobuf::Available)
                .map(|f| (f.media, f.view))
                .map_err(|s| s.http_code)
        };
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,\
            application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(
            negotiated(kubectl),
            Ok((MediaType::Json, View::Table("v1")))
        );
        assert_eq!(
            negotiated("application/json;as=Table;v=v9;g=meta.k8s.io,application/json"),
            Ok((MediaType::Json, View::Full))
        );
        assert_eq!(
            negotiated("application/json;as=Nope;v=v1;g=meta.k8s.io"),
            Err(406)
        );
        assert_eq!(
            negotiated("*/*,application/yaml"),
            Ok((MediaType::Yaml, View::Full))
        );
        let client_go = "application/vnd.kubernetes.protobuf,application/json";
        assert_eq!(negotiated(client_go), Ok((MediaType::Protobuf, View::Full)));
        assert_eq!(
            response_format(client_go, Protobuf::Unavailable).unwrap(),
            ResponseFormat::default()
        );
        assert_eq!(
            negotiated("application/vnd.kubernetes.protobuf"),
            Ok((MediaType::Protobuf, View::Full))
        );
        let metadata = "application/vnd.kubernetes.protobuf;\
            as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
            application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
        assert_eq!(
            negotiated(metadata),
            Ok((MediaType::Protobuf, View::PartialMetadataList("v1")))
        );
        assert_eq!(negotiated("text/html"), Err(406));
        assert_eq!(negotiated(""), Ok((MediaType::Json, View::Full)));
        assert_eq!(negotiated("*/*"), Ok((MediaType::Json, View::Full)));
        assert_eq!(
            negotiated("application/yaml;q=0.5, application/json;q=0.9"),
            Ok((MediaType::Json, View::Full))
        );
    }

    #[test]
    fn aggregated_discovery_is_negotiated() {
        let v2 = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        let beta = "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";
        assert_eq!(
            wants_aggregated(&format!("{v2},{beta},application/json")),
            Some(true)
        );
        assert_eq!(
            wants_aggregated(&format!("{beta},application/json")),
            Some(false)
        );
        assert_eq!(wants_aggregated("application/json"), None);
    }

    #[test]
    fn unsupported_content_types_are_rejected() {
        assert_eq!(
            request_media_type("application/json; charset=utf-8").unwrap(),
            MediaType::Json
        );
        assert_eq!(request_media_type("text/plain").unwrap_err().http_code, 415);
        assert_eq!(
            patch_type("application/merge-patch+json").unwrap(),
            PatchType::Merge
        );
        let error = patch_type("application/json").unwrap_err();
        assert!(
            error.http_code == 415
                && error
                    .message
                    .contains("application/strategic-merge-patch+json"),
            "{error}"
        );
    }
}
