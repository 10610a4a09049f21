//! Calculates ReplicaSet sizes for rolling updates and proportional scaling, within `maxSurge` and
//! `maxUnavailable`.

use std::cmp::Ordering;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ReplicaSet;

use super::super::replicaset::desired_replicas;
use super::context::{DESIRED_REPLICAS_ANNOTATION, DeploymentContext, MAX_REPLICAS_ANNOTATION};
use crate::meta;

/// Returns the number of available pods that will remain. The status may predate the last
/// scale-down, so the count is capped at `spec.replicas`.
fn available_replicas(rs: &ReplicaSet) -> i32 {
    rs.status
        .as_ref()
        .and_then(|s| s.available_replicas)
        .unwrap_or(0)
        .min(desired_replicas(rs))
}

/// Returns the number of pods that exist or will exist. Pods that a scale-down has not yet removed
/// still count against `maxSurge`.
fn occupied_replicas(rs: &ReplicaSet) -> i32 {
    rs.status
        .as_ref()
        .map_or(0, |s| s.replicas)
        .max(desired_replicas(rs))
}

fn total_desired(ctx: &DeploymentContext<'_>) -> i32 {
    ctx.replica_sets.iter().map(|rs| desired_replicas(rs)).sum()
}

/// Returns the replica count with which the new ReplicaSet is created.
pub(crate) fn initial_size(ctx: &DeploymentContext<'_>) -> i32 {
    let occupied: i32 = ctx
        .replica_sets
        .iter()
        .map(|rs| occupied_replicas(rs))
        .sum();
    (ctx.bounds.max_pods() - occupied).clamp(0, ctx.bounds.replicas)
}

/// Returns the replica count that the new ReplicaSet should have now.
pub(crate) fn new_replica_set_size(ctx: &DeploymentContext<'_>) -> i32 {
    let Some(new_rs) = ctx.new_rs else { return 0 };
    let size = desired_replicas(new_rs);
    let replicas = ctx.bounds.replicas;
    if size >= replicas {
        return replicas;
    }
    let headroom = ctx.bounds.max_pods()
        - ctx
            .replica_sets
            .iter()
            .map(|rs| occupied_replicas(rs))
            .sum::<i32>();
    size + headroom.clamp(0, replicas - size)
}

/// Returns the old ReplicaSets to scale down, with their new sizes. Unavailable pods are removed
/// first, then as many available pods as `maxUnavailable` allows.
pub(crate) fn old_replica_set_sizes<'a>(
    ctx: &DeploymentContext<'a>,
) -> Vec<(&'a Arc<ReplicaSet>, i32)> {
    let Some(new_rs) = ctx.new_rs else {
        return Vec::new();
    };
    let new_unavailable = (desired_replicas(new_rs) - available_replicas(new_rs)).max(0);
    let mut max_scale_down = total_desired(ctx) - ctx.bounds.min_available() - new_unavailable;
    let mut sizes: Vec<(&Arc<ReplicaSet>, i32)> = ctx
        .old_replica_sets()
        .filter(|rs| desired_replicas(rs) > 0)
        .map(|rs| (rs, desired_replicas(rs)))
        .collect();
    if max_scale_down <= 0 || sizes.is_empty() {
        return Vec::new();
    }
    for (rs, size) in &mut sizes {
        let unhealthy = (*size - available_replicas(rs)).clamp(0, max_scale_down.max(0));
        *size -= unhealthy;
        max_scale_down -= unhealthy;
    }
    let available_now: i32 = ctx
        .replica_sets
        .iter()
        .map(|rs| available_replicas(rs))
        .sum();
    let mut excess_available = (available_now - ctx.bounds.min_available()).max(0);
    for (_, size) in &mut sizes {
        let scale_down = (*size).min(excess_available);
        *size -= scale_down;
        excess_available -= scale_down;
    }
    sizes.retain(|(rs, size)| *size != desired_replicas(rs));
    sizes
}

/// Returns the ReplicaSet sizes after a change of `spec.replicas`. The change is distributed in
/// proportion to the current sizes, and the largest ReplicaSet gets the remainder. Only ReplicaSets
/// whose size or annotations may be out of date are returned.
pub(crate) fn proportional_sizes<'a>(
    ctx: &DeploymentContext<'a>,
) -> Vec<(&'a Arc<ReplicaSet>, i32)> {
    let bounds = &ctx.bounds;
    let active: Vec<&Arc<ReplicaSet>> = ctx
        .replica_sets
        .iter()
        .copied()
        .filter(|rs| desired_replicas(rs) > 0)
        .collect();
    if active.len() <= 1 {
        let only = active
            .first()
            .copied()
            .or(ctx.new_rs)
            .or_else(|| ctx.replica_sets.last().copied());
        return only.map(|rs| (rs, bounds.replicas)).into_iter().collect();
    }
    if ctx
        .new_rs
        .is_some_and(|new_rs| is_saturated(new_rs, bounds.replicas))
    {
        return ctx
            .old_replica_sets()
            .filter(|rs| desired_replicas(rs) > 0)
            .map(|rs| (rs, 0))
            .collect();
    }
    let is_rolling = ctx
        .deployment
        .spec
        .strategy
        .as_ref()
        .is_none_or(|s| s.type_.as_deref() != Some("Recreate"));
    if !is_rolling {
        return Vec::new();
    }
    let allowed = if bounds.replicas == 0 {
        0
    } else {
        bounds.max_pods()
    };
    let size_change = allowed - active.iter().map(|rs| desired_replicas(rs)).sum::<i32>();
    distribute(active, size_change, ctx)
}

fn is_saturated(rs: &ReplicaSet, replicas: i32) -> bool {
    let desired = meta::annotation(&rs.metadata, DESIRED_REPLICAS_ANNOTATION)
        .and_then(|d| d.parse::<i32>().ok());
    desired_replicas(rs) == replicas
        && desired == Some(replicas)
        && available_replicas(rs) == replicas
}

fn distribute<'a>(
    mut active: Vec<&'a Arc<ReplicaSet>>,
    size_change: i32,
    ctx: &DeploymentContext<'_>,
) -> Vec<(&'a Arc<ReplicaSet>, i32)> {
    let created = |rs: &Arc<ReplicaSet>| rs.metadata.creation_timestamp.as_ref().map(meta::millis);
    active.sort_by(|a, b| {
        let by_age = created(a).cmp(&created(b));
        let tie_break = if size_change > 0 {
            by_age.reverse()
        } else {
            by_age
        };
        desired_replicas(b)
            .cmp(&desired_replicas(a))
            .then(tie_break)
    });
    let mut remaining = size_change;
    let mut sizes: Vec<(&Arc<ReplicaSet>, i32)> = Vec::with_capacity(active.len());
    for rs in active {
        let size = desired_replicas(rs);
        let share = if remaining == 0 {
            0
        } else {
            proportion(rs, ctx, remaining)
        };
        sizes.push((rs, size + share));
        remaining -= share;
    }
    if let Some((_, largest)) = sizes.first_mut() {
        *largest = (*largest + remaining).max(0);
    }
    sizes
}

/// Returns a ReplicaSet's share of a size change, limited to the `remaining` part of that change.
fn proportion(rs: &ReplicaSet, ctx: &DeploymentContext<'_>, remaining: i32) -> i32 {
    let bounds = &ctx.bounds;
    let size = desired_replicas(rs);
    if bounds.replicas == 0 {
        return -size;
    }
    let previous_max = meta::annotation(&rs.metadata, MAX_REPLICAS_ANNOTATION)
        .and_then(|m| m.parse::<i64>().ok())
        .filter(|m| *m > 0);
    // Without the annotation, the current number of pods is the best estimate.
    let current = ctx.deployment.status.as_ref().and_then(|s| s.replicas);
    let Some(previous_max) = previous_max.or(current.filter(|n| *n > 0).map(i64::from)) else {
        return 0;
    };
    let scaled = i64::from(size) * i64::from(bounds.max_pods());
    // Rounded half up; all operands are positive.
    let rounded = (2 * scaled + previous_max) / (2 * previous_max);
    let share = i32::try_from(rounded).unwrap_or(i32::MAX) - size;
    match remaining.cmp(&0) {
        Ordering::Greater => share.clamp(0, remaining),
        Ordering::Less => share.clamp(remaining, 0),
        Ordering::Equal => 0,
    }
}
