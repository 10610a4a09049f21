//! VXLAN to nodes behind a router, which knows nothing of the pods' addresses.
//!
//! Nothing is negotiated or published: a node's end has the first address of its range of pods, and a hardware address made of its own.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use crate::tool::run;

/// The device. It exists only while a node is reached through it.
pub(super) const DEVICE: &str = "kontiki-vxlan";
/// Linux' own port for VXLAN.
const PORT: u16 = 8472;
const NETWORK_ID: u32 = 76;

/// A node's end of the tunnel.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    /// Its address within the tunnel.
    pub(super) inner: Ipv4Addr,
    outer: Ipv4Addr,
}

impl End {
    /// Of a node with this range of pods and this address, if they are IPv4.
    pub(super) fn of(cidr: &str, address: &str) -> Option<Self> {
        Some(Self { inner: cidr.split_once('/')?.0.parse().ok()?, outer: address.parse().ok()? })
    }

    fn hardware(self) -> String {
        let [a, b, c, d] = self.outer.octets();
        format!("02:4b:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
    }
}

/// Makes the tunnel lead to these ends and no others.
///
/// # Errors
/// In the words of the program that refused.
pub(super) async fn set(own: End, others: &[End]) -> Result<(), String> {
    let there = match run("ip", &["address", "show", "dev", DEVICE], "").await {
        Err(error) if error.contains("does not exist") => None,
        shown => Some(shown?),
    };
    let fits = there.as_ref().is_some_and(|said| said.contains(&own.hardware()) && said.contains(&format!("inet {}/32", own.inner)));
    if there.is_some() && (others.is_empty() || !fits) {
        run("ip", &["link", "del", DEVICE], "").await?;
    }
    if others.is_empty() {
        return Ok(());
    }
    if !fits {
        create(own).await?;
    }
    let (mut neighbours, mut forwarding) = (format!("link set {DEVICE} up\n"), String::new());
    let wanted: BTreeSet<String> = others.iter().flat_map(|end| [end.inner.to_string(), end.hardware()]).collect();
    let unwanted = |line: &str| line.split(' ').next().filter(|first| !wanted.contains(*first)).map(str::to_owned);
    // Writing to a String cannot fail.
    for gone in run("ip", &["-4", "neigh", "show", "dev", DEVICE, "nud", "permanent"], "").await?.lines().filter_map(unwanted) {
        let _ = writeln!(neighbours, "neigh del {gone} dev {DEVICE}");
    }
    for gone in run("bridge", &["fdb", "show", "dev", DEVICE], "").await?.lines().filter_map(unwanted) {
        let _ = writeln!(forwarding, "fdb del {gone} dev {DEVICE}");
    }
    for end in others {
        let _ = writeln!(neighbours, "neigh replace {} lladdr {} dev {DEVICE} nud permanent", end.inner, end.hardware());
        let _ = writeln!(forwarding, "fdb replace {} dev {DEVICE} dst {}", end.hardware(), end.outer);
    }
    run("ip", &["-batch", "-"], &neighbours).await?;
    run("bridge", &["-batch", "-"], &forwarding).await.map(drop)
}

/// On the device that has the node's address: the kernel takes the tunnel's MTU from it.
async fn create(own: End) -> Result<(), String> {
    let End { inner, outer } = own;
    let holder = run("ip", &["-o", "-4", "address", "show", "to", &outer.to_string()], "").await?;
    let below = holder.split_whitespace().nth(1).ok_or_else(|| format!("no device has the node's address {outer}"))?;
    let commands = format!(
        "link add {DEVICE} address {} type vxlan id {NETWORK_ID} local {outer} dev {below} dstport {PORT} nolearning\n\
         address add {inner}/32 dev {DEVICE}\n",
        own.hardware()
    );
    run("ip", &["-batch", "-"], &commands).await.map(drop)
}
