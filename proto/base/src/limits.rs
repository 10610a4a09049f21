//! Every bound of the system and what happens at it. A queue without a row here is a bug.

macro_rules! limits {
    ($($name:ident: $ty:ty = $value:expr => $full:literal;)*) => {
        $(
            #[doc = concat!("When full or exceeded: ", $full, ".")]
            pub const $name: $ty = $value;
        )*

        /// Name, value and consequence of every limit, for `--help`, metrics and tests.
        pub const ALL: &[(&str, u64, &str)] = &[$((stringify!($name), $value as u64, $full),)*];
    };
}

limits! {
    // store: requests
    REQUEST_BYTES: usize = 1_572_864 => "the request is refused: TooLarge, etcd's text \"request is too large\"";
    TXN_OPS: usize = 128 => "an etcd client's transaction is refused: \"too many operations in txn request\" (API server transactions have their own bound)";
    TRANSACT_OBJECTS: usize = 500 => "Transact is refused with BadRequest";
    PROPOSALS_QUEUED: usize = 16_384 => "TooManyRequests at once, etcd's text \"too many requests\"";
    PROPOSALS_QUEUED_BYTES: usize = 64 << 20 => "TooManyRequests at once, etcd's text \"too many requests\"";
    PROPOSALS_IN_FLIGHT: usize = 8 => "the next batch grows while it waits";
    PROPOSAL_BATCH: usize = 512 => "the rest waits for the next batch";
    PROPOSAL_BATCH_BYTES: usize = 4 << 20 => "the rest waits for the next batch";
    READS_QUEUED: usize = 65_536 => "TooManyRequests at once";
    CLIENT_CONNECTIONS: usize = 16_384 => "a client waits to be accepted until another has gone; fewer where the process may not have so many files open";
    SHORT_OUT_BYTES: usize = 1 << 20 => "a connection whose client does not take what it asked for is not read from";
    SHORT_HELD_BYTES: usize = 16 << 20 => "a connection whose client makes no room for what it asked for is not written to, and ends at the next ping";
    RANGES_AT_ONCE: usize = 64 => "a read of a range, or of history for a watch, waits until another has ended";
    READERS: usize = 64 => "a read of a key that is not in memory waits until another has ended";
    SNAPSHOTS_AT_ONCE: usize = 4 => "a further Maintenance.Snapshot is refused: ResourceExhausted";
    SNAPSHOT_PARTS_QUEUED: usize = 16 => "the snapshot is read on when its client has taken a part";
    UPLOAD_PARTS: usize = 4 => "the snapshot is read on when the bucket has taken a part";
    AUTH_TOKENS: usize = 65_536 => "the simple token that would end first ends now: its client logs in again";
    PASSWORDS_AT_ONCE: usize = 4 => "a password waits to be hashed until another is done";
    // store: watches
    WATCH_RING_REVISIONS: usize = 65_536 => "a cursor that is behind the ring reads history from the engine";
    WATCH_RING_BYTES: usize = 64 << 20 => "the oldest batches leave the ring";
    WATCH_STREAM_QUEUE: usize = 64 => "the cursor goes back to catching up from history; the writer is never slowed";
    WATCHES_PER_STREAM: usize = 10_000 => "the watch is refused: TooManyRequests";
    // store: raft
    RAFT_TAIL_BYTES: usize = 64 << 20 => "older entries are read from the segment files";
    RAFT_APPEND_QUEUE: usize = 64 => "the leader waits for the follower's acknowledgement";
    RAFT_LOG_QUEUE: usize = 1_024 => "consensus waits for the log's writer";
    RAFT_APPEND_BYTES: usize = 4 << 20 => "the rest of the entries goes in the next append message";
    RAFT_APPLY_CHUNK: usize = 512 => "the rest of the entries is applied in the next write batch";
    RAFT_APPLY_CHUNK_BYTES: usize = 4 << 20 => "the rest of the entries is applied in the next write batch";
    APPLY_MEMO_KEYS: usize = 131_072 => "keys whose present life was not asked for lately are looked up in the engine again";
    APPLY_MEMO_KEY_BYTES: usize = 256 => "the present life of a longer key is looked up in the engine each time";
    APPLY_LOOK_UPS: usize = 32 => "what else is to be applied waits for the disk until some have ended";
    EARLY_LOOK_UPS: usize = 32 => "what else the log gets is looked up when it is applied";
    RAFT_APPLY_QUEUE: usize = 4 => "consensus waits for the apply thread";
    RAFT_COMMITS_QUEUED: usize = 16_384 => "a member that does not apply what is committed acknowledges nothing more, and does not vote";
    LEADERSHIP_OBSERVATIONS: usize = 1_024 => "a member forgets what it saw of the oldest elections";
    PEER_MESSAGE_BYTES: usize = 64 << 20 => "the message is refused and its stream ends";
    PEER_HANDSHAKES: usize = 64 => "a peer that connects waits until another has shaken hands";
    PEER_CALLS: usize = 1_024 => "a peer's next call is read when one of its others is answered";
    SNAPSHOT_CHUNK_BYTES: usize = 1 << 20 => "the file goes on in the next chunk";
    // API server
    API_CONNECTIONS: usize = 65_536 => "a client waits to be accepted until another has gone; fewer where the process may not have so many files open";
    BODY_BYTES: usize = 3 << 20 => "413 RequestEntityTooLarge";
    BODY_DEPTH: usize = 128 => "a JSON or YAML body that nests deeper is refused with BadRequest";
    BODY_VALUES: usize = 500_000 => "a JSON or YAML body with more values, or a YAML body with more tokens, is refused with BadRequest";
    BODY_OBJECTS: usize = 100_000 => "a body with more objects (maps or protobuf messages) is refused with BadRequest";
    FIELD_ERRORS: usize = 100 => "further validation errors and apply conflicts are left out of the Status, which says so";
    FIELD_ERROR_BYTES: usize = 5 << 10 => "a longer value or message in a validation error is truncated";
    STATUS_MESSAGE_BYTES: usize = 64 << 10 => "a longer message of a Status is truncated";
    SELECTOR_BYTES: usize = 64 << 10 => "a request with a longer label or field selector is refused with BadRequest";
    SELECTOR_TERMS: usize = 256 => "a request whose label or field selector has more requirements is refused with BadRequest";
    PATCH_STEPS: usize = 2_000_000 => "413: a JSON or strategic merge patch that revisits more values of the object is refused";
    BODIES_BYTES: usize = 64 << 20 => "a further write with a large body waits, until its deadline; sooner where the server has little memory";
    GRPC_MESSAGE_BYTES: usize = 1 << 20 => "the rest of a list goes in the next message; an object that is larger has one to itself";
    TRANSACT_ANSWER_BYTES: usize = 3 << 20 => "objects that a transaction has deleted, or left as they were, come without their bytes";
    LIST_PAGE_MAX: usize = 10_000 => "a longer page is cut to this and a continue token is given";
    YAML_BYTES: usize = 3 << 20 => "a YAML body that holds more, with its aliases written out, is refused with BadRequest";
    OBJECT_DEPTH: usize = 120 => "413: an object that nests deeper, its managed fields included, is not stored: it could not be read back";
    PROTOBUF_DEPTH: usize = 100 => "a body that nests deeper is refused with BadRequest";
    PROTOBUF_VALUES: usize = 500_000 => "a protobuf body with more values is refused with BadRequest";
    JSON_PATCH_OPS: usize = 10_000 => "413: a JSON patch of more operations is refused";
    JSON_PATCH_DEPTH: usize = 100 => "413: a JSON patch may not nest values deeper than this";
    JSON_PATCH_COPY_BYTES: usize = 3 << 20 => "413: the copies of one JSON patch may not make more bytes than this";
    OPENAPI_BYTES: usize = 32 << 20 => "a further OpenAPI document is made anew for each request";
    CEL_BYTES: usize = 16 << 10 => "422: a definition with a longer expression is refused";
    CEL_BRACKETS: usize = 48 => "422: a definition with an expression that has more brackets in one another is refused";
    CEL_DEPTH: usize = 200 => "422: a definition with an expression that nests deeper is refused";
    CEL_STEPS: usize = 10_000_000 => "422: an object whose rules take more steps together, or one of them a tenth, is refused";
    SCHEMA_STEPS: usize = 5_000_000 => "422: a custom resource whose check against its schema takes more steps is refused";
    PATTERNS: usize = 1_024 => "422: a definition with more different patterns in a schema is refused";
    PATTERN_BYTES: usize = 1 << 20 => "422: a definition with a pattern that takes more memory is refused";
    DEFAULT_BYTES: usize = 8 << 20 => "a custom resource that the defaults of its schema would make larger by more is refused with BadRequest";
    CACHE_EVENTS: usize = 16_384 => "a kind that changes more often than this while it is loaded is loaded again";
    CACHE_EVENT_BYTES: usize = 64 << 20 => "the oldest changes, of whatever kind, leave the watch cache: watches from before read the store's history, or answer 410 Expired if that is gone";
    CACHE_EVENT_SECS: u64 = 120 => "as above, for changes that are older";
    WATCHER_QUEUE: usize = 1_024 => "the rest waits in the window; a watch that the window has left behind reads the store's history";
    WATCHER_BYTES: usize = 128 << 10 => "the rest is sent when the watch has taken these; one revision is never split";
    REQUESTS_IN_FLIGHT: usize = 2_000 => "429 with Retry-After";
    SEAT_WAIT_SECS: u64 = 15 => "429 with Retry-After for a request that has waited so long in a queue of its priority level";
    SEAT_SEND_SECS: u64 = 10 => "a large list that takes longer to send goes on without its seats";
    AUDIT_BODY_BYTES: usize = 3 << 20 => "a longer object is left out of its audit event, which is marked as truncated";
    AUDIT_BATCH_BYTES: usize = 1 << 20 => "the rest goes in the next call of the audit webhook; an event that is larger has one to itself";
    AUDIT_BUFFER_BYTES: usize = 64 << 20 => "further events do not reach the audit webhook, and are counted as errors";
    KMS_SEEDS: usize = 4_096 => "a seed is forgotten, and the KMS plugin is asked for it again";
    TOKEN_REVIEWS: usize = 256 => "503 for a token that the token webhook would have to be asked about";
    TOKENS_VERIFIED: usize = 8_192 => "the signature of a token that was not shown lately is verified again";
    TOKEN_KEYS: usize = 16 => "a new key takes the place of the oldest: what that one has signed is refused from then on";
    AGENT_CONNECTIONS: usize = 4_096 => "429 with Retry-After: the server opens no further connection to a node, for logs, commands or what is in pods";
    OUTSIDE_SERVERS: usize = 256 => "idle connections to the webhook or aggregated API that was asked longest ago are closed";
    OUTSIDE_CALLS: usize = 256 => "a further call of the same webhook waits until another has ended, and fails when its own time is up";
    OUTSIDE_ANSWER_BYTES: usize = 16 << 20 => "a longer answer of a webhook is no answer: its failure policy decides";
    CONVERSION_BATCH: usize = 500 => "the rest of the objects goes in the next call of the conversion webhook";
    CONVERSION_BATCH_BYTES: usize = 4 << 20 => "the rest of the objects goes in the next call of the conversion webhook";
    CONVERTED_BYTES: usize = 64 << 20 => "an object that a webhook has converted is forgotten, and converted again when it is read";
    WARNING_BYTES: usize = 4_096 => "further warnings of webhooks and admission policies are not sent";
    // agents
    KINDS_LEARNED: usize = 20_000 => "objects of further custom kinds are neither collected with their owners nor deleted with their namespaces until the server restarts";
    QUEUE_KEYS: usize = 100_000 => "the informer stops reading until the queue has room";
    NODE_SESSION_QUEUE: usize = 1_024 => "the session is closed and the agent comes back with its full state";
    STATUS_BATCH: usize = 256 => "the rest goes in the next batch";
    NODE_OBJECTS: usize = 4_096 => "the object that a node fetched longest ago is forgotten and fetched again when needed";
    DEVICE_PLUGINS: usize = 256 => "a plugin with another resource is refused: ResourceExhausted";
    DRIVER_CALLS: usize = 16 => "further claims, volumes and attachments of that CSI driver wait for their turn";
    NODE_INPUTS: usize = 1_024 => "a finished step waits until the node's loop has taken it";
    NODE_CONNECTIONS: usize = 1_024 => "a client of the agent's port waits to be accepted until another has gone";
    NAMES_FORWARDED: usize = 1_024 => "a further question about a name outside the cluster is answered at once: SERVFAIL, and its asker tries again";
    NAMES_CACHED: usize = 4_096 => "an answer of other name servers that lies in a node's cache is forgotten before its time, and asked for again";
    NAME_CONNECTIONS: usize = 256 => "a client that asks for names over TCP waits to be accepted until another has gone";
    LOG_STREAMS: usize = 128 => "429: the agent serves no further log";
    POD_STREAMS: usize = 512 => "429: the agent opens no further connection into its pods";
    BIND_BATCH: usize = 256 => "the rest is bound in the next transaction";
    LIVENESS_NODES: usize = 50_000 => "heartbeats of further nodes are not recorded, and their sessions are refused: TooManyRequests";
    EVENT_ROWS: usize = 4_096 => "the oldest row of the aggregation is forgotten: its next event starts a new count";
    SAMPLE_PODS: usize = 1_024 => "further pods of the node have no metrics";
    SCALE_DECISIONS: usize = 256 => "the oldest decision of the autoscaler can no longer be shown or replayed";
    NODES_PER_SCALE_UP: usize = 1_000 => "further nodes are ordered in the next round";
    EVENTS_QUEUED: usize = 1_024 => "the event is dropped and counted";
    NODE_SESSIONS: usize = 10_000 => "the session is refused: TooManyRequests, and the agent tries another server";
    // traces
    SPANS_QUEUED: usize = 8_192 => "the span is dropped: its trace has a hole";
}

const _: () = assert!(PROPOSAL_BATCH <= PROPOSALS_QUEUED);
const _: () = assert!(REQUEST_BYTES <= PROPOSAL_BATCH_BYTES);

#[cfg(test)]
mod tests {
    #[test]
    fn every_limit_says_what_happens() {
        for (name, value, full) in super::ALL {
            assert!(*value > 0 && full.len() > 10, "{name}");
        }
    }
}
