//! The gRPC front end. Each module uses only those that follow it in this list:
//!
//! - `router`: combines the services.
//! - `resources`, `typed`: `kontiki.api.v1.Resources`, and the typed service of each resource.
//! - `watches`, `history`, `pod_streams`, `discovery`: the other services of `kontiki.api.v1`.
//! - `reflection`, `proto_files`: describe all of them, to clients and as `.proto` files.
//! - `reads`, `transact`, `writes`, `survey`: the verbs that these services share.
//! - `aggregated`: the same verbs for aggregated APIs.
//! - `state`: [`GrpcApi`], which holds what they call, and authorizes requests.
//! - `rest_bridge`: calls the REST handlers for what is HTTP by nature.
//! - `failover`: ends a call early at a server without a quorum, if its client asks for that.
//! - `context`: the caller, the metadata and the warnings of one call.
//! - `framing`: encodes the messages of a response stream.
//! - `streams`: the responses of lists and watches.
//! - `encoder`: applies a field mask and an encoding to the objects of a response.
//! - `convert`: converts between messages and the types of the verbs.
//! - `results`: what the response to a write shows of its object.

mod aggregated;
mod context;
mod convert;
mod discovery;
mod encoder;
mod failover;
mod framing;
mod history;
mod pod_streams;
pub(crate) mod proto_files;
mod reads;
mod reflection;
mod resources;
pub(crate) mod rest_bridge;
mod results;
pub(crate) mod router;
mod state;
mod streams;
mod survey;
mod transact;
mod typed;
mod watches;
mod writes;

pub(crate) use state::GrpcApi;
