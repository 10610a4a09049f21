//! The seam to whoever makes and ends machines.

use k8s_openapi::api::core::v1::Node;
use kontiki_base::BoxFuture;
use kontiki_base::env::WallMs;
use kontiki_control::autoscale::nodes::Group;

/// What a provider answers; the error is for people.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, String>>;

/// A provider of node groups. When a change has been answered, [`Provider::groups`] tells the new target.
pub trait Provider: Send + Sync + 'static {
    /// All groups, or an error: a node that is in none of them may be taken for ended.
    fn groups(&self, now: WallMs) -> Answer<'_, Vec<Group>>;

    /// Orders machines.
    fn grow<'a>(&'a self, group: &'a str, by: usize) -> Answer<'a, ()>;

    /// Takes back orders that no machine has come of.
    fn cancel<'a>(&'a self, group: &'a str, by: usize) -> Answer<'a, ()>;

    /// Ends a machine, and lowers the target by one.
    fn release<'a>(&'a self, group: &'a str, instance: &'a str, node: Option<&'a Node>) -> Answer<'a, ()>;
}
