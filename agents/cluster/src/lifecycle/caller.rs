//! Who has called a method of the cluster's own gRPC services.

use kontiki_apiserver::Caller;
use tonic::{Request, Status};

use crate::pki::profile::{MASTERS_GROUP, WITNESS_USER_PREFIX, WITNESSES_GROUP};

/// A server, a witness or a node.
pub(crate) struct MachineId {
    /// `agent` for a node, otherwise `server`.
    pub(crate) section: &'static str,
    pub(crate) name: String,
}

pub(crate) fn user_name<T>(request: &Request<T>) -> Option<String> {
    let Caller(user) = request.extensions().get()?;
    Some(user.name.clone())
}

/// Returns the request's message if the caller is in `system:masters`.
pub(crate) fn require_admin<T>(request: Request<T>) -> Result<T, Status> {
    match request.extensions().get::<Caller>() {
        Some(Caller(user)) if user.in_group(MASTERS_GROUP) => Ok(request.into_inner()),
        _ => Err(Status::permission_denied(format!(
            "permission denied: this requires a certificate in the group {MASTERS_GROUP}, such as \
             one from `kontiki login` with an admin token"
        ))),
    }
}

/// Returns the machine whose certificate the caller has.
pub(crate) fn calling_machine<T>(request: &Request<T>) -> Result<MachineId, Status> {
    let kinds = [
        ("agent", "system:node:", "system:nodes"),
        ("server", WITNESS_USER_PREFIX, WITNESSES_GROUP),
        ("server", "kontiki:", MASTERS_GROUP),
    ];
    let machine = kinds.into_iter().find_map(|(section, prefix, group)| {
        let Caller(user) = request.extensions().get()?;
        let name = user
            .name
            .strip_prefix(prefix)
            .filter(|_| user.in_group(group))?;
        Some(MachineId {
            section,
            name: name.into(),
        })
    });
    machine.ok_or_else(|| {
        Status::permission_denied("permission denied: this requires the certificate of a machine")
    })
}

#[cfg(test)]
mod tests {
    use kontiki_registry::authz::User;

    use super::*;

    #[test]
    fn machine_needs_both_its_name_and_its_group() {
        for (name, group, machine, is_admin) in [
            ("system:node:w1", "system:nodes", Some("agent/w1"), false),
            ("kontiki:c1", MASTERS_GROUP, Some("server/c1"), true),
            (
                "kontiki-witness:far",
                WITNESSES_GROUP,
                Some("server/far"),
                false,
            ),
            ("kontiki:c1", "system:nodes", None, false),
            ("alice", MASTERS_GROUP, None, true),
        ] {
            let mut request = Request::new(());
            request.extensions_mut().insert(Caller(User {
                name: name.into(),
                groups: vec![group.into()],
                ..User::default()
            }));
            let found = calling_machine(&request).ok();
            let found = found.map(|found| format!("{}/{}", found.section, found.name));
            assert_eq!(found.as_deref(), machine, "{name}");
            assert_eq!(require_admin(request).is_ok(), is_admin, "{name}");
        }
    }
}
