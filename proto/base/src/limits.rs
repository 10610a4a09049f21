//! All resource limits, each with what happens when it is reached. Every queue must have a limit
//! here.

macro_rules! limits {
    ($($name:ident: $ty:ty = $value:expr => $behaviour:literal;)*) => {
        $(
            #[doc = concat!("When the limit is reached: ", $behaviour, ".")]
            pub const $name: $ty = $value;
        )*

        /// The name, value and overflow behaviour of every limit.
        pub const ALL: &[(&str, u64, &str)] =
            &[$((stringify!($name), $value as u64, $behaviour),)*];
    };
}

limits! {
    // The memory of clients, on all ports
    MAX_WORK_BYTES: usize = 1 << 30 => "further requests wait; the limit is lower on a server with \
        less than 8 GiB of memory";
    MIN_MEMORY_SHARE_BYTES: usize = 1 << 20 => "a user who holds more competes with the others \
        for the server's memory";
    MEMORY_WAIT_TIMEOUT_SECS: u64 = 30 => "a request that has waited this long for memory is \
        rejected with TooManyRequests";

    // Store: requests
    MAX_STORE_PAGE_BYTES: usize = 1 << 20 => "the remaining keys of a page, or revisions of a \
        watch that catches up, are returned by the next read";
    MAX_REQUEST_BYTES: usize = 1_572_864 => "the request is rejected with TooLarge and etcd's \
        message \"request is too large\"";
    MAX_TXN_OPS: usize = 128 => "an etcd client's transaction is rejected with \"too many \
        operations in txn request\" (API server transactions have their own limit)";
    MAX_TRANSACT_OBJECTS: usize = 500 => "the Transact call is rejected with BadRequest";
    MAX_QUEUED_PROPOSALS: usize = 16_384 => "the proposal is rejected immediately with \
        TooManyRequests and etcd's message \"too many requests\"";
    MAX_QUEUED_PROPOSAL_BYTES: usize = 64 << 20 => "the proposal is rejected immediately with \
        TooManyRequests and etcd's message \"too many requests\"";
    MAX_PROPOSALS_IN_FLIGHT: usize = 8 => "the next batch waits and collects more proposals in \
        the meantime";
    MAX_PROPOSAL_BATCH: usize = 512 => "the remaining proposals wait for the next batch";
    MAX_PROPOSAL_BATCH_BYTES: usize = 4 << 20 => "the remaining proposals wait for the next batch";
    MAX_QUEUED_READS: usize = 65_536 => "the read is rejected immediately with TooManyRequests";
    MAX_CLIENT_CONNECTIONS: usize = 16_384 => "a new connection is not accepted until another \
        closes; the open file limit can lower this limit";
    MAX_FAST_PATH_OUTPUT_BYTES: usize = 1 << 20 => "the server stops reading from a connection \
        whose client does not read its responses";
    MAX_FAST_PATH_BLOCKED_BYTES: usize = 16 << 20 => "the server stops writing to a connection \
        whose client does not open its HTTP/2 flow control window, and the connection closes at \
        the next ping";
    MAX_CONCURRENT_RANGES: usize = 64 => "a range read, or a history read for a watch, waits \
        until another finishes";
    MAX_READER_THREADS: usize = 64 => "a read of a key that is not in memory waits until another \
        finishes";
    MAX_CONCURRENT_SNAPSHOTS: usize = 4 => "another Maintenance.Snapshot call is rejected with \
        ResourceExhausted";
    MAX_QUEUED_SNAPSHOT_PARTS: usize = 16 => "reading the snapshot pauses until the client has \
        received a part";
    MAX_CONCURRENT_UPLOAD_PARTS: usize = 4 => "reading the snapshot pauses until a part has been \
        uploaded to the bucket";
    MAX_AUTH_TOKENS: usize = 65_536 => "the simple token that is closest to expiry is revoked, \
        and its client authenticates again";
    MAX_CONCURRENT_PASSWORD_HASHES: usize = 4 => "a password waits until another has been hashed";
    // Store: watches
    MAX_WATCH_RING_REVISIONS: usize = 65_536 => "a watch that is behind the ring buffer reads \
        history from the storage engine";
    MAX_WATCH_RING_BYTES: usize = 8 << 20 => "the oldest batches are evicted from the ring buffer";
    MAX_WATCH_STREAM_QUEUE: usize = 64 => "the watch falls back to catching up from history; \
        writes are never slowed down";
    MAX_WATCHES_PER_STREAM: usize = 10_000 => "the watch is rejected with TooManyRequests";
    // Store: Raft
    MAX_WAL_TAIL_BYTES: usize = 8 << 20 => "older entries are read from the WAL segment files \
        instead of memory";
    MAX_RAFT_APPENDS_IN_FLIGHT: usize = 64 => "the leader waits for the follower's acknowledgement";
    MAX_WAL_QUEUE: usize = 1_024 => "Raft waits for the WAL writer";
    MAX_RAFT_APPEND_BYTES: usize = 4 << 20 => "the remaining entries are sent in the next \
        AppendEntries message";
    MAX_RAFT_APPLY_CHUNK: usize = 512 => "the remaining entries are applied in the next write \
        batch";
    MAX_RAFT_APPLY_CHUNK_BYTES: usize = 4 << 20 => "the remaining entries are applied in the next \
        write batch";
    MAX_APPLY_CACHE_KEYS: usize = 131_072 => "the metadata of keys that were not used recently is \
        evicted and read from the storage engine again";
    MAX_APPLY_CACHE_KEY_BYTES: usize = 256 => "the metadata of a longer key is not cached and is \
        always read from the storage engine";
    MAX_APPLY_PREFETCHES: usize = 32 => "the remaining keys of the entries being applied are read \
        from disk after earlier lookups finish";
    MAX_EARLY_PREFETCHES: usize = 32 => "the keys of further appended entries are not prefetched \
        and are read when the entries are applied";
    MAX_RAFT_APPLY_QUEUE: usize = 4 => "Raft waits for the apply thread";
    MAX_QUEUED_RAFT_COMMITS: usize = 16_384 => "a member that does not apply committed entries \
        stops acknowledging entries and stops voting";
    MAX_LEADERSHIP_OBSERVATIONS: usize = 1_024 => "a member drops its observations of the oldest \
        elections";
    MAX_PEER_MESSAGE_BYTES: usize = 64 << 20 => "the message is rejected and its stream is closed";
    MAX_PEER_HANDSHAKES: usize = 64 => "a connecting peer waits until another handshake finishes";
    MAX_PEER_CALLS: usize = 1_024 => "a peer's next call is not read until one of its other calls \
        completes";
    MAX_SNAPSHOT_CHUNK_BYTES: usize = 1 << 20 => "the rest of the file is sent in the next chunk";
    // API server
    MAX_API_CONNECTIONS: usize = 65_536 => "a new connection is not accepted until another \
        closes; the open file limit can lower this limit";
    MAX_BODY_BYTES: usize = 3 << 20 => "the request is rejected with 413 RequestEntityTooLarge";
    MAX_BODY_DEPTH: usize = 128 => "a more deeply nested JSON or YAML body is rejected with \
        BadRequest";
    MAX_BODY_VALUES: usize = 500_000 => "a JSON or YAML body with more values, or a YAML body \
        with more tokens, is rejected with BadRequest";
    MAX_BODY_OBJECTS: usize = 100_000 => "a body with more objects (maps or protobuf messages) is \
        rejected with BadRequest";
    MAX_FIELD_ERRORS: usize = 100 => "further validation errors and apply conflicts are omitted \
        from the Status, which notes the omission";
    MAX_FIELD_ERROR_BYTES: usize = 5 << 10 => "a longer value or message in a validation error is \
        truncated";
    MAX_STATUS_MESSAGE_BYTES: usize = 64 << 10 => "a longer Status message is truncated";
    MAX_SELECTOR_BYTES: usize = 64 << 10 => "a request with a longer label or field selector is \
        rejected with BadRequest";
    MAX_SELECTOR_TERMS: usize = 256 => "a request whose label or field selector has more \
        requirements is rejected with BadRequest";
    MAX_PATCH_STEPS: usize = 2_000_000 => "a JSON patch or strategic merge patch that revisits \
        more values of the object is rejected with 413";
    MAX_GRPC_REQUEST_FIELDS: usize = 10_000 => "a gRPC request with more entries in its repeated \
        fields is rejected with BadRequest";
    MAX_GRPC_MESSAGE_BYTES: usize = 1 << 20 => "the rest of a list is sent in the next message; a \
        larger object is sent in a message of its own";
    MAX_TRANSACT_RESPONSE_BYTES: usize = 3 << 20 => "the response omits the contents of objects \
        that the transaction deleted or left unchanged";
    MAX_WATCH_SELECTIONS: usize = 64 => "a gRPC watch with more selections is rejected with \
        BadRequest";
    MAX_FIELD_MASK_BYTES: usize = 4_096 => "a longer field mask is rejected with BadRequest";
    MAX_IDEMPOTENCY_KEY_BYTES: usize = 128 => "a write with a longer idempotency key is rejected \
        with BadRequest";
    MAX_ENCODING_CACHE_BYTES: usize = 1 << 30 => "gets and lists encode their objects each time, \
        and a watch event evicts all encodings; the limit is lower on a server with less than 16 \
        GiB of memory";
    MAX_ENCODINGS_PER_OBJECT: usize = 4 => "the object's oldest encoding or field mask is evicted";
    MAX_AGGREGATED_RESPONSE_BYTES: usize = 64 << 20 => "a gRPC call fails if an aggregated API \
        answers it with more; the client must list in pages";
    MAX_LIST_PAGE_SIZE: usize = 10_000 => "a longer page is truncated and a continue token is \
        returned";
    MAX_YAML_BYTES: usize = 3 << 20 => "a YAML body that is larger after alias expansion is \
        rejected with BadRequest";
    MAX_OBJECT_DEPTH: usize = 120 => "a more deeply nested object (including managedFields) is \
        rejected with 413, because it could not be read back";
    MAX_PROTOBUF_DEPTH: usize = 100 => "a more deeply nested protobuf body is rejected with \
        BadRequest";
    MAX_PROTOBUF_VALUES: usize = 500_000 => "a protobuf body with more values is rejected with \
        BadRequest";
    MAX_JSON_PATCH_OPS: usize = 10_000 => "a JSON patch with more operations is rejected with 413";
    MAX_JSON_PATCH_DEPTH: usize = 100 => "a JSON patch that nests values more deeply is rejected \
        with 413";
    MAX_JSON_PATCH_COPY_BYTES: usize = 3 << 20 => "a JSON patch whose copy operations produce \
        more bytes is rejected with 413";
    MAX_OPENAPI_CACHE_BYTES: usize = 32 << 20 => "further OpenAPI documents are not cached and \
        are rebuilt for each request";
    MAX_CEL_BYTES: usize = 16 << 10 => "a CRD with a longer CEL expression is rejected with 422";
    MAX_CEL_BRACKET_DEPTH: usize = 48 => "a CRD with a CEL expression that nests brackets more \
        deeply is rejected with 422";
    MAX_CEL_DEPTH: usize = 200 => "a CRD with a more deeply nested CEL expression is rejected \
        with 422";
    MAX_CEL_STEPS: usize = 10_000_000 => "an object is rejected with 422 if its CEL rules take \
        more steps in total, or if one rule takes more than a tenth of the limit";
    MAX_SCHEMA_STEPS: usize = 5_000_000 => "a custom resource whose schema validation takes more \
        steps is rejected with 422";
    MAX_SCHEMA_PATTERNS: usize = 1_024 => "a CRD with more distinct patterns in one schema is \
        rejected with 422";
    MAX_PATTERN_BYTES: usize = 1 << 20 => "a CRD with a pattern that needs more memory is \
        rejected with 422";
    MAX_DEFAULTING_BYTES: usize = 8 << 20 => "a custom resource that grows by more bytes when \
        schema defaults are applied is rejected with BadRequest";
    MAX_CACHE_LOAD_EVENTS: usize = 16_384 => "if a resource changes more often while its watch \
        cache is loading, the load restarts";
    MAX_CACHE_EVENT_BYTES: usize = 64 << 20 => "the oldest events of any resource are evicted \
        from the watch cache; watches from older revisions read the store's history, or get 410 \
        Expired if it has been compacted";
    CACHE_EVENT_TTL_SECS: u64 = 120 => "older events are evicted from the watch cache; watches \
        from older revisions read the store's history, or get 410 Expired if it has been \
        compacted";
    MAX_WATCHER_BATCH: usize = 1_024 => "the remaining events wait in the watch cache's window; a \
        watch that falls behind the window reads the store's history";
    MAX_WATCHER_BATCH_BYTES: usize = 128 << 10 => "the remaining events are sent after the watch \
        has consumed this batch; a revision is never split";
    MAX_REQUESTS_IN_FLIGHT: usize = 2_000 => "the request is rejected with 429 and Retry-After";
    SEAT_WAIT_TIMEOUT_SECS: u64 = 15 => "a request that has waited this long in a queue of its \
        priority level is rejected with 429 and Retry-After";
    SEAT_SEND_TIMEOUT_SECS: u64 = 10 => "a large list that takes longer to send releases its \
        seats and continues";
    MAX_AUDIT_BODY_BYTES: usize = 3 << 20 => "a larger object is omitted from its audit event, \
        which is marked as truncated";
    MAX_AUDIT_BATCH_BYTES: usize = 1 << 20 => "the remaining events are sent in the next audit \
        webhook call; a larger event is sent in a call of its own";
    MAX_AUDIT_BUFFER_BYTES: usize = 64 << 20 => "further events are not passed to the audit log or \
        the audit webhook, whichever is behind, and are counted as errors";
    MAX_BLOCKING_CALLS: usize = 32 => "a DNS lookup of another host name fails until one of the \
        pending lookups has returned";
    MAX_CACHED_KMS_SEEDS: usize = 4_096 => "a seed is evicted from the cache and requested from \
        the KMS plugin again when needed";
    MAX_CONCURRENT_TOKEN_REVIEWS: usize = 256 => "a request whose token needs a call to the token \
        webhook is rejected with 503";
    MAX_CACHED_TOKENS: usize = 8_192 => "a token that was not used recently is evicted, and its \
        signature is verified again on its next use";
    MAX_TOKEN_SIGNING_KEYS: usize = 16 => "a new key replaces the oldest key, and tokens signed \
        by the oldest key are rejected from then on";
    MAX_AGENT_CONNECTIONS: usize = 4_096 => "a request that needs another connection to a node \
        (for logs, exec or access to a pod) is rejected with 429 and Retry-After";
    MAX_EXTERNAL_SERVERS: usize = 256 => "idle connections to the least recently used webhook or \
        aggregated API server are closed";
    MAX_EXTERNAL_CALLS: usize = 256 => "another call to the same webhook waits until one \
        finishes, and fails if its own timeout expires first";
    MAX_EXTERNAL_RESPONSE_BYTES: usize = 16 << 20 => "a larger webhook response counts as a \
        failed call, and the webhook's failure policy applies";
    MAX_CONVERSION_BATCH: usize = 500 => "the remaining objects are sent in the next conversion \
        webhook call";
    MAX_CONVERSION_BATCH_BYTES: usize = 4 << 20 => "the remaining objects are sent in the next \
        conversion webhook call";
    MAX_CONVERSION_CACHE_BYTES: usize = 64 << 20 => "a converted object is evicted from the cache \
        and converted by the webhook again on its next read";
    MAX_WARNING_BYTES: usize = 4_096 => "further warnings from webhooks and admission policies \
        are dropped";
    MAX_HISTORY_BATCH_BYTES: usize = 2 << 20 => "the recorder of the object history stores the \
        changes that it has collected, without waiting for its interval";
    MAX_HISTORY_PAGE_CHANGES: usize = 10_000 => "the older changes are returned in the next page";
    MAX_HISTORY_PAGE_BYTES: usize = 8 << 20 => "the older changes are returned in the next page";
    MAX_HISTORY_SCAN_BYTES: usize = 256 << 20 => "a page of changes ends early, and the next page \
        continues the search";
    MAX_HISTORY_READ_BYTES: usize = 64 << 20 => "a read of the object history that must hold more \
        earlier objects or unrecorded changes in memory is rejected; read one namespace at a time";
    MAX_HISTORY_REWIND_BYTES: usize = 2 << 30 => "a read at an earlier time that must decompress \
        more changes is rejected; read one namespace or one object";
    // Controllers and agents
    MAX_CUSTOM_KINDS: usize = 20_000 => "objects of further custom kinds are not \
        garbage-collected or deleted with their namespace until the server restarts";
    MAX_WORK_QUEUE_KEYS: usize = 100_000 => "the informer stops reading until the work queue has \
        capacity";
    MAX_CONCURRENT_RECONCILES: usize = 512 => "another key waits until a plan has been executed; \
        the keys of one controller in one namespace use at most half of what is free";
    MAX_BATCHED_WRITES: usize = 256 => "each plan sends its writes one at a time";
    MAX_CONCURRENT_BINDINGS: usize = 256 => "another binding waits until one has finished; the \
        pods of one namespace use at most half of what is free";
    MAX_QUARANTINED_KEYS: usize = 10_000 => "a further key whose reconcile panics is retried \
        after a minute, and gets no event";
    MAX_NODE_SESSION_QUEUE: usize = 1_024 => "the session is closed, and the agent reconnects and \
        sends its full state";
    MAX_NODE_FEED_QUEUE: usize = 256 => "the node's feed is closed, and the agent reconnects and \
        receives the topics that have changed";
    MAX_NODE_FEED_UPDATE_BYTES: usize = 1 << 30 => "the node agent rejects the update, keeps its \
        current Services and NetworkPolicies, and reconnects";
    MAX_STATUS_BATCH: usize = 256 => "the remaining status updates are sent in the next batch";
    MAX_NODE_CACHED_OBJECTS: usize = 4_096 => "the object that the node fetched longest ago is \
        evicted and fetched again when needed";
    MAX_DEVICE_PLUGINS: usize = 256 => "a device plugin that registers another resource is \
        rejected with ResourceExhausted";
    MAX_CSI_DRIVER_CALLS: usize = 16 => "further PVC, volume and attachment operations for that \
        CSI driver wait until a call finishes";
    MAX_NODE_INPUT_QUEUE: usize = 1_024 => "a finished step waits until the node agent's main \
        loop receives its result";
    MAX_NODE_CONNECTIONS: usize = 1_024 => "a new connection to the node agent's port is not \
        accepted until another closes";
    MAX_DNS_FORWARDED_QUERIES: usize = 1_024 => "another query for a name outside the cluster \
        gets SERVFAIL immediately, and the client retries";
    MAX_DNS_CACHE_ENTRIES: usize = 4_096 => "an upstream response is evicted from the node's DNS \
        cache before its TTL expires, and is queried again when needed";
    MAX_DNS_CONNECTIONS: usize = 256 => "a new DNS connection over TCP is not accepted until \
        another closes";
    MAX_LOG_STREAMS: usize = 128 => "the node agent rejects another log request with 429";
    MAX_POD_STREAMS: usize = 512 => "the node agent rejects another connection to its pods with \
        429";
    MAX_BIND_BATCH: usize = 256 => "the remaining pods are bound in the next transaction";
    MAX_LIVENESS_NODES: usize = 50_000 => "heartbeats of further nodes are not recorded, and \
        their sessions are rejected with TooManyRequests";
    MAX_AGGREGATED_EVENTS: usize = 4_096 => "the oldest aggregation entry is evicted, and its \
        next event starts a new count";
    MAX_PODS_PER_SAMPLE: usize = 1_024 => "further pods on the node have no metrics";
    MAX_SCALE_DECISIONS: usize = 256 => "the autoscaler's oldest decision is dropped and can no \
        longer be shown or replayed";
    MAX_NODES_PER_SCALE_UP: usize = 1_000 => "further nodes are requested in the next round";
    MAX_QUEUED_EVENTS: usize = 1_024 => "further events are combined by namespace, kind and \
        reason; beyond as many combinations, they are dropped and counted";
    MAX_NODE_SESSIONS: usize = 10_000 => "the session is rejected with TooManyRequests, and the \
        agent tries another server";
    MAX_STARTING_NODE_SESSIONS: usize = 32 => "another session waits for up to 2.5 seconds, and \
        is then rejected with ResourceExhausted";
    // Logging and tracing
    MAX_QUEUED_LOG_BYTES: usize = 8 << 20 => "the log message is dropped and counted";
    MAX_QUEUED_SPANS: usize = 8_192 => "the span is dropped and is missing from its trace";
}

const _: () = assert!(MAX_PROPOSAL_BATCH <= MAX_QUEUED_PROPOSALS);
const _: () = assert!(MAX_REQUEST_BYTES <= MAX_PROPOSAL_BATCH_BYTES);

#[cfg(test)]
mod tests {
    #[test]
    fn limits_are_positive_and_documented() {
        for (name, value, behaviour) in super::ALL {
            assert!(*value > 0 && behaviour.len() > 10, "{name}");
        }
    }
}
