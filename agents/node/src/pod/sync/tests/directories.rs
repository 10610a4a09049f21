//! Tests of the directories that the agent prepares when it starts.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

#[tokio::test]
async fn other_users_of_the_host_lose_access_to_what_an_earlier_agent_has_left_open() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let dir = fixture.dir.path();
    let private = [
        "volumes",
        "plugins",
        "plugins_registry",
        "device-plugins",
        "drivers",
        "logs",
    ];
    for name in private {
        std::fs::create_dir_all(dir.join(name)).unwrap();
        std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    std::fs::write(dir.join("image-pulls.json"), "{}").unwrap();
    let config = NodeConfig {
        runtime: Arc::new(crate::runtime::cri::CriRuntime::new(dir.join("no.sock"))),
        ..fixture.config()
    };
    let client = kontiki_client::api::Client::new(&config.api, Arc::clone(&config.env)).unwrap();
    crate::agent::start::prepare_host(&config, &client, &Arc::default())
        .await
        .unwrap();
    crate::host::checkpoint::save(&dir.join("new.json"), &0)
        .await
        .unwrap();
    for name in private
        .into_iter()
        .chain(["pods", "image-pulls.json", "new.json"])
    {
        let mode = std::fs::metadata(dir.join(name))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o007, 0, "{name}");
    }
}
