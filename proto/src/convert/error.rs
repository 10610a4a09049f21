//! The table of etcd errors, and their conversion to and from gRPC statuses. Go clients recognise
//! an error by its exact message and code.

use kontiki_base::kv::KvError;
use kontiki_base::{AuthError, Revision, etcd_messages};
use tonic::{Code, Status};

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident $code:ident $text:expr;)*) => {
        /// An error whose message etcd clients recognise.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum EtcdError { $($(#[$doc])* $name,)* }

        impl EtcdError {
            /// All variants, for table-driven tests.
            pub const ALL: &'static [EtcdError] = &[$(EtcdError::$name,)*];

            /// Returns the gRPC code.
            pub const fn code(self) -> Code {
                match self { $(EtcdError::$name => Code::$code,)* }
            }

            /// Returns the exact message.
            pub const fn text(self) -> &'static str {
                match self { $(EtcdError::$name => $text,)* }
            }
        }
    };
}

errors! {
    /// The key is empty.
    EmptyKey InvalidArgument etcd_messages::EMPTY_KEY;
    /// A put sets `ignore_value` or `ignore_lease` for a key that does not exist, or a transaction
    /// contains an empty operation.
    KeyNotFound InvalidArgument etcd_messages::KEY_NOT_FOUND;
    /// A put sets both `ignore_value` and a value.
    ValueProvided InvalidArgument etcd_messages::VALUE_PROVIDED;
    /// A put sets both `ignore_lease` and a lease.
    LeaseProvided InvalidArgument etcd_messages::LEASE_PROVIDED;
    /// The transaction has too many operations.
    TooManyOps InvalidArgument etcd_messages::TOO_MANY_OPS;
    /// One branch of a transaction writes the same key twice.
    DuplicateKey InvalidArgument etcd_messages::DUPLICATE_KEY;
    /// Unknown sort order or target.
    InvalidSort InvalidArgument "etcdserver: invalid sort option";
    /// The requested revision has been compacted.
    Compacted OutOfRange etcd_messages::COMPACTED;
    /// The requested revision is newer than the current one.
    FutureRev OutOfRange etcd_messages::FUTURE_REVISION;
    /// The disk is full or the storage quota is exhausted.
    NoSpace ResourceExhausted etcd_messages::NO_SPACE;
    /// The request exceeds the size limit.
    RequestTooLarge InvalidArgument etcd_messages::TOO_LARGE;
    /// A queue is full.
    TooManyRequests ResourceExhausted etcd_messages::TOO_MANY_REQUESTS;
    /// The lease does not exist.
    LeaseNotFound NotFound etcd_messages::LEASE_NOT_FOUND;
    /// A lease with this ID already exists.
    LeaseExists FailedPrecondition etcd_messages::LEASE_EXISTS;
    /// The lease TTL exceeds nine billion seconds.
    LeaseTtlTooLarge OutOfRange etcd_messages::LEASE_TTL_TOO_LARGE;
    /// The client cancelled the watch.
    WatchCanceled Cancelled "etcdserver: watch canceled";
    /// A member with this ID already exists.
    MemberExists FailedPrecondition "etcdserver: member ID already exist";
    /// Another member already uses one of the peer URLs.
    PeerUrlExists FailedPrecondition "etcdserver: Peer URLs already exists";
    /// The membership change would lose quorum. etcd sends the code Unknown by mistake, and clients
    /// have come to expect it.
    NotEnoughStarted Unknown "etcdserver: re-configuration failed due to not enough started \
        members";
    /// A peer URL is invalid.
    BadMemberUrls InvalidArgument "etcdserver: given member URLs are invalid";
    /// The member does not exist.
    MemberNotFound NotFound "etcdserver: member not found";
    /// The member to promote is already a voter.
    NotLearner FailedPrecondition "etcdserver: can only promote a learner member";
    /// The learner is too far behind.
    LearnerNotReady FailedPrecondition "etcdserver: can only promote a learner member which is in \
        sync with leader";
    /// The cluster allows only one learner at a time.
    TooManyLearners FailedPrecondition "etcdserver: too many learner members in cluster";
    /// A learner does not serve this RPC.
    NotForLearner FailedPrecondition "etcdserver: rpc not supported for learner";
    /// The cluster version does not support the request.
    NotCapable FailedPrecondition "etcdserver: not capable";
    /// The member cannot take over leadership.
    BadTransferee FailedPrecondition "etcdserver: bad leader transferee";
    /// Only the leader serves this request.
    NotLeader FailedPrecondition "etcdserver: not leader";
    /// The cluster's version is not known yet.
    NoClusterVersion FailedPrecondition "etcdserver: cluster version not found during downgrade";
    /// The downgrade target is not a valid version.
    WrongDowngradeFormat InvalidArgument "etcdserver: wrong downgrade target version format";
    /// The downgrade target is not the previous minor version.
    BadDowngradeTarget InvalidArgument "etcdserver: invalid downgrade target version";
    /// A downgrade is in progress.
    DowngradeInProgress FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    /// No downgrade is in progress.
    NoDowngrade FailedPrecondition "etcdserver: no inflight downgrade job";
    /// There is no leader.
    NoLeader Unavailable etcd_messages::NO_LEADER;
    /// The leader changed during the request.
    LeaderChanged Unavailable etcd_messages::LEADER_CHANGED;
    /// The process is shutting down.
    Stopped Unavailable etcd_messages::STOPPED;
    /// The request timed out.
    Timeout Unavailable etcd_messages::TIMEOUT;
    /// The request timed out during a leader change.
    TimeoutLeaderFail Unavailable "etcdserver: request timed out, possibly due to previous leader \
        failure";
    /// The request timed out while this member was disconnected from the cluster.
    TimeoutConnection Unavailable "etcdserver: request timed out, possibly due to connection lost";
    /// The request timed out while waiting for this member to apply entries.
    TimeoutApply Unavailable "etcdserver: request timed out, waiting for the applied index took \
        too long";
    /// The cluster does not have a healthy quorum.
    Unhealthy Unavailable "etcdserver: unhealthy cluster";
    /// The client cancelled the request.
    RequestCanceled Cancelled "etcdserver: request canceled";
    /// The client's deadline passed.
    DeadlineExceeded DeadlineExceeded "context deadline exceeded";
    /// Members hold different data.
    Corrupt DataLoss "etcdserver: corrupt cluster";
    /// Auth cannot be enabled because the root user does not exist.
    RootUserAbsent FailedPrecondition etcd_messages::AUTH_ROOT_USER_ABSENT;
    /// Auth cannot be enabled because the root user does not have the root role.
    RootRoleAbsent FailedPrecondition etcd_messages::AUTH_ROOT_ROLE_ABSENT;
    /// The user already exists.
    UserExists FailedPrecondition etcd_messages::AUTH_USER_EXISTS;
    /// The user name is empty, or the request is not authenticated.
    UserEmpty InvalidArgument etcd_messages::AUTH_USER_EMPTY;
    /// The user does not exist.
    UserNotFound FailedPrecondition etcd_messages::AUTH_USER_NOT_FOUND;
    /// The role already exists.
    RoleExists FailedPrecondition etcd_messages::AUTH_ROLE_EXISTS;
    /// The role does not exist.
    RoleNotFound FailedPrecondition etcd_messages::AUTH_ROLE_NOT_FOUND;
    /// The role name is empty.
    RoleEmpty InvalidArgument etcd_messages::AUTH_ROLE_EMPTY;
    /// The user name or password is wrong.
    AuthFailed InvalidArgument etcd_messages::AUTH_FAILED;
    /// A request to grant a permission does not contain one.
    PermissionNotGiven InvalidArgument etcd_messages::AUTH_PERMISSION_NOT_GIVEN;
    /// The user is not authorized.
    PermissionDenied PermissionDenied etcd_messages::AUTH_PERMISSION_DENIED;
    /// The user does not have the role.
    RoleNotGranted FailedPrecondition etcd_messages::AUTH_ROLE_NOT_GRANTED;
    /// The role does not have the permission.
    PermissionNotGranted FailedPrecondition etcd_messages::AUTH_PERMISSION_NOT_GRANTED;
    /// Auth is not enabled.
    AuthNotEnabled FailedPrecondition etcd_messages::AUTH_NOT_ENABLED;
    /// The token is unknown or has expired.
    InvalidToken Unauthenticated etcd_messages::AUTH_INVALID_TOKEN;
    /// The change would lock out all users, or is invalid.
    InvalidAuthMgmt InvalidArgument etcd_messages::AUTH_INVALID_MANAGEMENT;
    /// Permissions changed since the token was issued.
    AuthOldRevision InvalidArgument etcd_messages::AUTH_OLD_REVISION;
    /// A password was given for a user who has none.
    NoPasswordUser Unknown etcd_messages::AUTH_NO_PASSWORD_USER;
    /// The password is longer than bcrypt's limit of 72 bytes.
    PasswordTooLong Unknown etcd_messages::AUTH_PASSWORD_TOO_LONG;
    /// This member can verify tokens but not sign them.
    VerifyOnly Unknown etcd_messages::AUTH_VERIFY_ONLY;
    /// The caller's lease expired while it waited for a lock.
    MutexExpired Unknown "mutex: session is expired";
    /// The election has no leader.
    ElectionNoLeader Unknown "election: no leader";
    /// The caller is not the election's leader.
    ElectionNotLeader Unknown "election: not leader";
    /// The request has no leader key.
    MissingLeaderKey Unknown "\"leader\" field must be provided";
    /// `RangeStream` supports only key order.
    StreamSort Unimplemented "RangeStream does not support custom sort orders";
    /// `RangeStream` does not support revision filters.
    StreamFilter Unimplemented "RangeStream does not support revision filters";
}

/// Messages for a watch's `cancel_reason`, which is a string instead of a gRPC status.
pub mod reason {
    use super::EtcdError;

    /// The watched range cannot contain any key.
    pub const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
    /// The client chose a watch ID that is already in use on the stream.
    pub const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

    /// Formats an error as grpc-go prints it, which is what clients look for in `cancel_reason`. As
    /// in etcd, errors without a reason of their own become "permission denied".
    pub fn printed(etcd_error: EtcdError) -> String {
        let name = match etcd_error {
            EtcdError::InvalidToken => "Unauthenticated",
            EtcdError::AuthOldRevision | EtcdError::UserEmpty => "InvalidArgument",
            _ => {
                return format!(
                    "rpc error: code = PermissionDenied desc = {}",
                    EtcdError::PermissionDenied.text()
                );
            }
        };
        format!("rpc error: code = {name} desc = {}", etcd_error.text())
    }
}

/// Returns grpc-go's error message for a received message of `found` bytes that exceeds `max`. The
/// message comes from etcd's transport, not from etcd itself.
pub fn message_too_large(found: u64, max: usize) -> String {
    format!("grpc: received message larger than max ({found} vs. {max})")
}

impl EtcdError {
    /// Looks up an error by its message. Like etcd's own client, this ignores the gRPC code.
    pub fn from_text(text: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|etcd_error| etcd_error.text() == text)
    }

    /// Returns the gRPC status to send to the client.
    pub fn status(self) -> Status {
        Status::new(self.code(), self.text())
    }
}

impl From<AuthError> for EtcdError {
    fn from(error: AuthError) -> Self {
        from_auth_error(error)
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        error.status()
    }
}

/// Returns the etcd error for a store error, or `None` if etcd has no equivalent.
pub const fn row_of(error: &KvError) -> Option<EtcdError> {
    Some(match error {
        KvError::EmptyKey => EtcdError::EmptyKey,
        KvError::ValueProvided => EtcdError::ValueProvided,
        KvError::LeaseProvided => EtcdError::LeaseProvided,
        KvError::KeyNotFound => EtcdError::KeyNotFound,
        KvError::DuplicateKey => EtcdError::DuplicateKey,
        KvError::TooManyOps => EtcdError::TooManyOps,
        KvError::Compacted { .. } => EtcdError::Compacted,
        KvError::FutureRevision => EtcdError::FutureRev,
        KvError::LeaseNotFound => EtcdError::LeaseNotFound,
        KvError::LeaseExists => EtcdError::LeaseExists,
        KvError::LeaseTtlTooLarge => EtcdError::LeaseTtlTooLarge,
        KvError::TooLarge => EtcdError::RequestTooLarge,
        KvError::TooManyRequests => EtcdError::TooManyRequests,
        KvError::NoSpace => EtcdError::NoSpace,
        KvError::NoLeader => EtcdError::NoLeader,
        KvError::LeaderChanged => EtcdError::LeaderChanged,
        KvError::Timeout => EtcdError::Timeout,
        KvError::Stopped => EtcdError::Stopped,
        KvError::Auth(error) => from_auth_error(*error),
        KvError::Fenced { .. }
        | KvError::Unavailable(_)
        | KvError::Corrupt(_)
        | KvError::Unimplemented(_)
        | KvError::Internal(_) => {
            return None;
        }
    })
}

/// Returns the etcd error for an auth error.
const fn from_auth_error(error: AuthError) -> EtcdError {
    match error {
        AuthError::RootUserAbsent => EtcdError::RootUserAbsent,
        AuthError::RootRoleAbsent => EtcdError::RootRoleAbsent,
        AuthError::UserExists => EtcdError::UserExists,
        AuthError::UserEmpty => EtcdError::UserEmpty,
        AuthError::UserNotFound => EtcdError::UserNotFound,
        AuthError::RoleExists => EtcdError::RoleExists,
        AuthError::RoleNotFound => EtcdError::RoleNotFound,
        AuthError::RoleEmpty => EtcdError::RoleEmpty,
        AuthError::Failed => EtcdError::AuthFailed,
        AuthError::NoPasswordUser => EtcdError::NoPasswordUser,
        AuthError::PermissionNotGiven => EtcdError::PermissionNotGiven,
        AuthError::PermissionDenied => EtcdError::PermissionDenied,
        AuthError::RoleNotGranted => EtcdError::RoleNotGranted,
        AuthError::PermissionNotGranted => EtcdError::PermissionNotGranted,
        AuthError::NotEnabled => EtcdError::AuthNotEnabled,
        AuthError::InvalidToken => EtcdError::InvalidToken,
        AuthError::InvalidManagement => EtcdError::InvalidAuthMgmt,
        AuthError::OldRevision => EtcdError::AuthOldRevision,
        AuthError::PasswordTooLong => EtcdError::PasswordTooLong,
        AuthError::VerifyOnly => EtcdError::VerifyOnly,
    }
}

/// Converts a store error to the gRPC status to send to the client.
pub fn kv_status(error: &KvError) -> Status {
    match row_of(error) {
        // A member that cannot read its own state reports its own message. Only the cluster-wide
        // corruption alarm uses etcd's message.
        None if matches!(
            error,
            KvError::Corrupt(message) if message == EtcdError::Corrupt.text()
        ) =>
        {
            EtcdError::Corrupt.status()
        }
        Some(etcd_error) => etcd_error.status(),
        None => Status::new(Code::from_i32(error.code().grpc()), error.to_string()),
    }
}

/// Converts a gRPC status from a server to a store error.
pub fn kv_error(status: &Status) -> KvError {
    match EtcdError::from_text(status.message()).map(to_kv_error) {
        Some(Some(error)) => return error,
        // etcd defines this error, but `KvError` has no equivalent.
        Some(None) => return KvError::Internal(status.message().into()),
        None => {}
    }
    let text = status.message().to_owned();
    match status.code() {
        Code::Unavailable => KvError::Unavailable(text),
        // A status with a source comes from the transport, not from the server: the connection
        // broke during the call.
        Code::Unknown if std::error::Error::source(status).is_some() => KvError::Unavailable(text),
        Code::DeadlineExceeded | Code::Cancelled => KvError::Timeout,
        Code::ResourceExhausted => KvError::TooManyRequests,
        Code::DataLoss => KvError::Corrupt(text),
        Code::Unimplemented => KvError::Unimplemented(text),
        _ => KvError::Internal(text),
    }
}

/// Returns the store error for an etcd error, or `None` if `KvError` has no equivalent.
fn to_kv_error(etcd_error: EtcdError) -> Option<KvError> {
    Some(match etcd_error {
        EtcdError::EmptyKey => KvError::EmptyKey,
        EtcdError::ValueProvided => KvError::ValueProvided,
        EtcdError::LeaseProvided => KvError::LeaseProvided,
        EtcdError::KeyNotFound => KvError::KeyNotFound,
        EtcdError::DuplicateKey => KvError::DuplicateKey,
        EtcdError::TooManyOps => KvError::TooManyOps,
        // The message does not include the compact revision. Only a watch cancellation does.
        EtcdError::Compacted => KvError::Compacted {
            compact: Revision::ZERO,
        },
        EtcdError::FutureRev => KvError::FutureRevision,
        EtcdError::LeaseNotFound => KvError::LeaseNotFound,
        EtcdError::LeaseExists => KvError::LeaseExists,
        EtcdError::LeaseTtlTooLarge => KvError::LeaseTtlTooLarge,
        EtcdError::RequestTooLarge => KvError::TooLarge,
        EtcdError::TooManyRequests => KvError::TooManyRequests,
        EtcdError::NoSpace => KvError::NoSpace,
        EtcdError::NoLeader => KvError::NoLeader,
        EtcdError::LeaderChanged => KvError::LeaderChanged,
        EtcdError::Timeout
        | EtcdError::TimeoutLeaderFail
        | EtcdError::TimeoutConnection
        | EtcdError::TimeoutApply
        | EtcdError::DeadlineExceeded
        | EtcdError::RequestCanceled => KvError::Timeout,
        EtcdError::Stopped => KvError::Stopped,
        EtcdError::Unhealthy => KvError::Unavailable(etcd_error.text().into()),
        EtcdError::Corrupt => KvError::Corrupt(etcd_error.text().into()),
        other => {
            return AuthError::ALL
                .iter()
                .find(|error| from_auth_error(**error) == other)
                .map(|error| KvError::Auth(*error));
        }
    })
}

#[cfg(test)]
mod tests {
    use kontiki_base::Term;

    use super::*;

    #[test]
    fn error_messages_are_unique() {
        for etcd_error in EtcdError::ALL {
            assert_eq!(EtcdError::from_text(etcd_error.text()), Some(*etcd_error));
            assert_ne!(etcd_error.code(), Code::Ok);
        }
    }

    #[test]
    fn kv_errors_round_trip_with_their_display_message() {
        let samples = [
            KvError::EmptyKey,
            KvError::ValueProvided,
            KvError::LeaseProvided,
            KvError::KeyNotFound,
            KvError::DuplicateKey,
            KvError::TooManyOps,
            KvError::Compacted {
                compact: Revision::ZERO,
            },
            KvError::FutureRevision,
            KvError::LeaseNotFound,
            KvError::LeaseExists,
            KvError::LeaseTtlTooLarge,
            KvError::TooLarge,
            KvError::TooManyRequests,
            KvError::NoSpace,
            KvError::NoLeader,
            KvError::LeaderChanged,
            KvError::Timeout,
            KvError::Stopped,
        ];
        let corrupt = kv_status(&KvError::Corrupt("etcdserver: corrupt cluster".into()));
        assert_eq!(
            (corrupt.code(), corrupt.message()),
            (Code::DataLoss, "etcdserver: corrupt cluster")
        );
        assert_eq!(
            kv_error(&corrupt),
            KvError::Corrupt("etcdserver: corrupt cluster".into())
        );
        for error in samples
            .into_iter()
            .chain(AuthError::ALL.iter().copied().map(KvError::Auth))
        {
            let status = kv_status(&error);
            assert_eq!(
                status.message(),
                error.to_string(),
                "the message in kontiki-base must match the error table"
            );
            assert_eq!(kv_error(&status), error, "the error must round-trip");
        }
    }

    #[test]
    fn status_codes_match_etcd() {
        for (error, code) in [
            (KvError::EmptyKey, Code::InvalidArgument),
            (
                KvError::Compacted {
                    compact: Revision::new(3),
                },
                Code::OutOfRange,
            ),
            (KvError::FutureRevision, Code::OutOfRange),
            (KvError::LeaseNotFound, Code::NotFound),
            (KvError::LeaseExists, Code::FailedPrecondition),
            (KvError::LeaseTtlTooLarge, Code::OutOfRange),
            (KvError::NoSpace, Code::ResourceExhausted),
            (KvError::NoLeader, Code::Unavailable),
            (KvError::Timeout, Code::Unavailable),
            (
                KvError::Fenced {
                    given: Term::new(1),
                    current: Term::new(2),
                },
                Code::FailedPrecondition,
            ),
            (KvError::Unimplemented("x".into()), Code::Unimplemented),
        ] {
            assert_eq!(kv_status(&error).code(), code, "{error:?}");
        }
    }

    #[test]
    fn unrecognised_status_maps_by_code() {
        assert_eq!(
            kv_error(&Status::unavailable("transport")),
            KvError::Unavailable("transport".into())
        );
        assert_eq!(
            kv_error(&Status::unknown("x")),
            KvError::Internal("x".into())
        );
        assert_eq!(
            kv_error(&EtcdError::MemberNotFound.status()),
            KvError::Internal(EtcdError::MemberNotFound.text().into())
        );
    }
}
