//! The default values of the parameters of faults.

use super::parameters::{Direction, Percent};
use crate::duration::HumanDuration;

pub(super) fn port_direction() -> Direction {
    Direction::In
}

pub(super) fn free_mib() -> u32 {
    32
}

pub(super) fn percent() -> Percent {
    Percent::whole(20)
}

pub(super) fn kbytes() -> u32 {
    64
}

pub(super) fn fsync_delay() -> HumanDuration {
    HumanDuration::millis(500)
}

pub(super) fn jump_ms() -> i64 {
    -30_000
}

pub(super) fn days() -> u16 {
    366
}

pub(super) fn ppm() -> i32 {
    500
}

pub(super) fn overload_clients() -> u16 {
    200
}

pub(super) fn value_bytes() -> u32 {
    16 * 1024
}

pub(super) fn one_second() -> HumanDuration {
    HumanDuration::secs(1)
}

pub(super) fn workers() -> u8 {
    2
}

pub(super) fn memory_size() -> String {
    "128Mi".to_owned()
}

pub(super) fn status_code() -> u16 {
    500
}

pub(super) fn outbound() -> Direction {
    Direction::Out
}

pub(super) fn is_outbound(direction: &Direction) -> bool {
    *direction == outbound()
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
