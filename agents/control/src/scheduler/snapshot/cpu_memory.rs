//! The two resources that every pod requests, in a compact form.

use crate::resources::Resources;

/// Amounts of CPU and memory, in that order. The scheduler reads these for every node that it
/// considers, so it holds them without a lookup by name.
pub(in crate::scheduler) type CpuMemory = [i64; 2];

pub(in crate::scheduler) const CPU_MEMORY: [&str; 2] = ["cpu", "memory"];

pub(in crate::scheduler) fn cpu_memory(resources: &Resources) -> CpuMemory {
    CPU_MEMORY.map(|name| resources.get(name))
}
