//! Error codes and their mapping to gRPC codes, HTTP statuses, Kubernetes Status reasons and retry
//! policies.
//!
//! Every error in Kontiki has one of these codes, and the code alone determines the status that
//! each front end returns.

/// When and how a failed request can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The same request can never succeed.
    Never,
    /// Read the object again and recompute the change.
    AfterReread,
    /// List again, because the requested history has been compacted.
    AfterRelist,
    /// Retry immediately on another member.
    OtherNode,
    /// Retry on the same member after a backoff.
    Backoff,
}

macro_rules! codes {
    ($(
        $(#[$doc:meta])* $name:ident $grpc:literal $http:literal $reason:literal $retry:ident;
    )*) => {
        /// The error code of a failed request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Code { $($(#[$doc])* $name,)* }

        impl Code {
            /// All codes, for table-driven tests.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];

            /// Returns the numeric gRPC status code.
            pub const fn grpc(self) -> i32 {
                match self { $(Code::$name => $grpc,)* }
            }

            /// Returns the HTTP status code.
            pub const fn http(self) -> u16 {
                match self { $(Code::$name => $http,)* }
            }

            /// Returns the `reason` of a Kubernetes Status, or an empty string where Kubernetes
            /// sets none.
            pub const fn reason(self) -> &'static str {
                match self { $(Code::$name => $reason,)* }
            }

            /// Returns the retry policy.
            pub const fn retry(self) -> Retry {
                match self { $(Code::$name => Retry::$retry,)* }
            }
        }
    };
}

codes! {
    // code            grpc http reason                  retry
    /// The request is malformed.
    BadRequest           3  400 "BadRequest"             Never;
    /// The object failed validation.
    Invalid              3  422 "Invalid"                Never;
    /// Credentials are missing or invalid.
    Unauthenticated     16  401 "Unauthorized"           Never;
    /// The client is authenticated but not authorized.
    Forbidden            7  403 "Forbidden"              Never;
    /// The object does not exist.
    NotFound             5  404 "NotFound"               Never;
    /// The resource does not support the verb.
    MethodNotAllowed    12  405 "MethodNotAllowed"       Never;
    /// The server cannot produce any media type that the client accepts.
    NotAcceptable        3  406 "NotAcceptable"          Never;
    /// The server cannot decode the media type of the request body.
    UnsupportedMedia     3  415 "UnsupportedMediaType"   Never;
    /// The object already exists.
    AlreadyExists        6  409 "AlreadyExists"          Never;
    /// Another writer modified the object first.
    Conflict            10  409 "Conflict"               AfterReread;
    /// The writer is no longer the leader: its Raft term has ended.
    Fenced               9  409 "Conflict"               Never;
    /// The requested revision has been compacted.
    Compacted           11  410 "Expired"                AfterRelist;
    /// The requested revision is newer than the current one.
    FutureRevision      11  504 "Timeout"                Backoff;
    /// A precondition other than the resource version failed.
    FailedPrecondition   9  409 "Conflict"               AfterReread;
    /// The request is larger than allowed.
    TooLarge             3  413 "RequestEntityTooLarge"  Never;
    /// A queue is full.
    TooManyRequests      8  429 "TooManyRequests"        Backoff;
    /// The disk is full or the storage quota is exhausted.
    NoSpace              8  507 "InsufficientStorage"    Backoff;
    /// There is no leader, or the leader changed during the request.
    NoLeader            14  503 "ServiceUnavailable"     OtherNode;
    /// This process cannot serve requests at the moment.
    Unavailable         14  503 "ServiceUnavailable"     OtherNode;
    /// The request timed out. A write may still have been applied.
    Timeout             14  504 "Timeout"                Backoff;
    /// The client cancelled the request or disconnected.
    Cancelled            1  499 ""                       Never;
    /// The operation is not implemented.
    Unimplemented       12  501 "NotImplemented"         Never;
    /// Stored data failed its checksum or cannot be read.
    DataLoss            15  500 "InternalError"          OtherNode;
    /// An internal error, which indicates a bug.
    Internal            13  500 "InternalError"          Never;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_map_to_valid_grpc_and_http_statuses() {
        for code in Code::ALL {
            assert!((1..=16).contains(&code.grpc()), "{code:?}");
            assert!((400..600).contains(&code.http()), "{code:?}");
            // A stale write must never look like success or like a missing object to a Kubernetes
            // client.
            assert_eq!(
                code.reason() == "Conflict",
                code.http() == 409 && *code != Code::AlreadyExists,
                "{code:?}"
            );
        }
    }
}
