//! Tests of CSI drivers that replace each other.

use super::*;

impl Fixture {
    /// Serves a driver in the registry, in place of any socket with that name, and waits until it
    /// is registered.
    async fn start_driver(&self, socket: &str, name: &'static str) -> PathBuf {
        let driver = FakeDriver::default();
        driver.2.lock().name = Some(name);
        let dir = self.root_dir.join("plugins_registry");
        std::fs::create_dir_all(&dir).unwrap();
        serve(&dir.join(".new"), &driver);
        std::fs::rename(dir.join(".new"), dir.join(socket)).unwrap();
        wait_until(async || driver.take_calls() == ["registered: true"]).await;
        dir.join(socket)
    }

    async fn with_watcher(&self, steps: impl Future<Output = ()>) {
        tokio::select! {
            () = Box::pin(self.run_until("the steps finish", || false)) => {}
            () = steps => {}
        }
    }

    fn lists_driver(&self, name: &str) -> bool {
        let drivers = &self.get(CSI_NODE)["spec"]["drivers"];
        drivers
            .as_array()
            .unwrap()
            .iter()
            .any(|d| d["name"] == name)
    }
}

async fn wait_until(is_done: impl AsyncFn() -> bool) {
    while !is_done().await {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn driver_is_withdrawn_when_another_takes_its_socket() {
    let f = Fixture::new().await;
    f.with_watcher(async {
        f.start_driver("s", "old.io").await;
        let socket = f.start_driver("s", "new.io").await;
        wait_until(async || !f.lists_driver("old.io")).await;
        assert!(f.lists_driver("new.io"));
        std::fs::remove_file(socket).unwrap();
        wait_until(async || !f.lists_driver("new.io")).await;
    })
    .await;
}

#[tokio::test]
async fn driver_registers_again_if_the_withdrawal_of_its_predecessor_comes_late() {
    let f = Fixture::new().await;
    f.with_watcher(async {
        f.start_driver("new", "a.io").await;
        node_info::uninstall("a.io", "n1", &f.root_dir, &f.client)
            .await
            .unwrap();
        wait_until(async || f.lists_driver("a.io")).await;
    })
    .await;
}

#[tokio::test]
async fn calls_return_to_the_remaining_instance_of_a_driver() {
    let f = Fixture::new().await;
    f.with_watcher(async {
        let old = f.start_driver("old", "a.io").await;
        std::fs::remove_file(f.start_driver("new", "a.io").await).unwrap();
        wait_until(async || Driver::find(&f.root_dir, "a.io").await.unwrap().endpoint == old).await;
        assert!(f.lists_driver("a.io"));
    })
    .await;
}

#[tokio::test]
async fn drivers_of_an_earlier_node_are_not_inherited() {
    for (owner, is_kept) in [(Some("nu"), true), (None, true), (Some("earlier"), false)] {
        let f = Fixture::new().await;
        f.edit(CSI_NODE, |object| {
            object["metadata"]["ownerReferences"][0]["uid"] = json!(owner);
            object["spec"]["drivers"] = json!([{"name": "old.io", "nodeID": "1"}]);
        });
        f.register().await;
        assert_eq!(f.lists_driver("old.io"), is_kept, "{owner:?}");
    }
}

#[tokio::test]
async fn driver_does_not_overwrite_a_topology_label() {
    let f = Fixture::new().await;
    f.edit(NODE, |node| {
        node["metadata"]["labels"]["example.com/rack"] = json!("r2");
    });
    let driver = Driver {
        name: "disks.example.com".into(),
        endpoint: f.dir.path().join("d.sock"),
    };
    let result = node_info::install(&driver, "n1", &f.root_dir, &f.client).await;
    assert!(result.unwrap_err().to_string().contains("example.com/rack"));
    assert_eq!(f.get(NODE)["metadata"]["labels"]["example.com/rack"], "r2");
}
