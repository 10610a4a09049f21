//! Tests the web console in a real browser. With `KONTIKI_SCREENSHOTS=$PWD/docs/images`, it renews
//! the manual's pictures.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use kontiki_tests::browser::Browser;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::{eventually, until_ok};

use crate::undo::{apply, create_widget, kubectl};

const MARKUP: &str = "<img src=x onerror=document.title=1>";
const BAD_GATEWAY: &str = "new Response('no server responds', {status: 502})";
const NETWORK_ERROR: &str = "Promise.reject(new TypeError('Failed to fetch'))";

/// A running `kontiki console`.
struct Console(Child);

impl Console {
    fn open(cluster: &Cluster, browser: &Browser) -> Self {
        let mut command = Command::new(kontiki_binary());
        command
            .args(["console", "--kubeconfig"])
            .arg(cluster.file("kubeconfig"));
        let mut console = Self(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(console.0.stdout.take().unwrap()).lines();
        browser.open(&lines.next().unwrap().unwrap());
        console
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

fn signal(process: &serde_json::Value, signal: &str) {
    let pid = process["pid"].to_string();
    run(Command::new("kill").args([signal, &pid]), TIMEOUT).expect_ok();
}

/// Replaces the page's next request whose URL contains `pattern` with a JavaScript expression.
fn fail_next_request(browser: &Browser, pattern: &str, result: &str) {
    browser.evaluate(&format!(
        "const real = fetch; \
         window.fetch = async (url, options) => {{ \
             if (!url.includes('{pattern}')) return real(url, options); \
             window.fetch = real; \
             return {result}; \
         }}"
    ));
}

fn check_timeline_shows_failures(cluster: &Cluster, browser: &Browser) {
    let node = &cluster.state()["nodes"][1];
    signal(node, "-STOP");
    let conditions = || kubectl(cluster, "get node/node-2 -o jsonpath={.status.conditions}");
    eventually("the node is suspected", || {
        conditions().contains("NoHeartbeats")
    });
    signal(node, "-CONT");
    browser.click("tabs", "Changes");
    browser.wait_for_text("#Changes", "is reachable again");
    let experiment = "{apiVersion: chaos.kontiki.dev/v1, kind: Experiment, metadata: {name: e}, spec: \
        {duration: 1s, schedule: [{fault: pod-delete, where: {pods: {selector: app=web}}}]}}";
    apply(cluster, "default", experiment);
    browser.wait_for_text("#Changes", "finished a run");
    let leader = until_ok("a server leads", || {
        let output = cluster.kontiki(&["status", "-o", "json"]);
        let status: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let leader = (0..3_usize).find(|n| status["members"][n]["role"] == "leader");
        leader.ok_or(output)
    });
    signal(&cluster.server(leader), "-KILL");
    let changes = browser.wait_for_text("#Changes", "became leader in term");
    for expected in ["became suspected", "created by kontiki-admin"] {
        assert!(changes.contains(expected), "{expected}: {changes}");
    }
    browser.click("tabs", "Overview");
}

fn check_slider_shows_deleted_objects(cluster: &Cluster, browser: &Browser) {
    // The slider selects whole seconds, so the objects must exist throughout one.
    let now = || jiff::Timestamp::now().as_second();
    let second = now() + 1;
    eventually("that second is over", || now() > second);
    kubectl(cluster, "delete deployment/web pod/huge");
    browser.wait_for_text("#verdict", "healthy");
    eventually("the pods are gone", || {
        browser.evaluate("return Pods.innerText + Deployments.innerText") == ""
    });
    // The timeline is drawn after the tables, and the slider's end means the present.
    eventually("the slider reaches beyond that second", || {
        browser.evaluate(&format!("return slider.max > {second}")) == true
    });
    let move_to = format!("slider.value = {second}; slider.dispatchEvent(new Event('input'))");
    fail_next_request(browser, "/pods?fieldSelector=&historyAt", BAD_GATEWAY);
    browser.evaluate(&move_to);
    browser.wait_for_text("#verdict", "as of");
    browser.wait_for_text("#Pods", "Running");
    browser.wait_for_text("#Deployments", "web");
    fail_next_request(browser, "/deployments/web?", NETWORK_ERROR);
    browser.click("Deployments", "web");
    browser.wait_for_text("#detail", "image: \"web:2\"");
    browser.click("detail", "History");
    browser.wait_for_text("#detail", "kontiki-admin deleted it");
    browser.click("dialog", "Close");
    browser.click("main", "Back to now");
    browser.wait_for_text("#verdict", "healthy");
}

fn check_objects_of_any_kind_are_shown_as_text(cluster: &Cluster, browser: &Browser) {
    create_widget(cluster, "default");
    kubectl(
        cluster,
        r#"patch widget/w --type=merge -p {"size":9007199254740993}"#,
    );
    kubectl(cluster, "create secret generic s --from-literal=k=hushhu");
    let role = format!(
        "{{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, \
         metadata: {{name: '{MARKUP}', annotations: {{a: '{MARKUP}'}}}}}}"
    );
    apply(cluster, "default", &role);
    browser.click("tabs", "Objects");
    browser.wait_for_text("#kind", "widgets.example.com");
    browser.click("kind", "ipaddresses.networking.k8s.io");
    browser.wait_for_text("#objects", "services/default/kubernetes");
    for (kind, name, expected) in [
        ("widgets.example.com", "w", "size: 9007199254740993"),
        ("secrets", "s", "k: hidden"),
        (
            "clusterroles.rbac.authorization.k8s.io",
            MARKUP,
            "onerror=document.title=1>\"",
        ),
    ] {
        browser.click("kind", kind);
        let has_button = format!(
            "return [...document.querySelectorAll('#objects button')].some(b => b.innerText == '{name}')"
        );
        eventually(kind, || browser.evaluate(&has_button) == true);
        browser.click("objects", name);
        for (tab, expected) in [("YAML", expected), ("History", "created it")] {
            browser.click("detail", tab);
            assert!(
                !browser
                    .wait_for_text("#detail", expected)
                    .contains("aHVzaGh1")
            );
        }
        browser.click("dialog", "Close");
    }
    browser.type_into("#search", "ONERROR");
    eventually("the search leaves one row", || {
        browser.evaluate("return document.querySelectorAll('#objects button').length") == 1
    });
    let effects = browser.evaluate("return [document.title, document.images.length].join()");
    assert_eq!(effects, "Kontiki,0");
}

fn check_header_counts_pods_that_never_start(cluster: &Cluster, browser: &Browser) {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: late}, spec: {schedulerName: none, \
        containers: [{name: c, image: c}]}}";
    apply(cluster, "default", pod);
    browser.evaluate("const later = Date.now() + 600e3; Date.now = () => later");
    browser.wait_for_text("#problems", "pod default/late has been pending since");
    kubectl(cluster, "create quota q --hard=pods=0");
    kubectl(cluster, "create deployment rejected --image=web:1");
    browser.wait_for_text(
        "#problems",
        "deployment default/rejected cannot create pods",
    );
}

#[test]
fn console_shows_problems_history_and_the_past() {
    if !["kubectl", "curl", "chromium", "chromedriver"]
        .into_iter()
        .all(have)
    {
        return;
    }
    let cluster = &Cluster::start(3, 2);
    let browser = &Browser::start();
    let _console = Console::open(cluster, browser);
    kubectl(cluster, "create deployment web --image=web:1 --replicas=2");
    kubectl(cluster, "rollout status deployment/web");
    browser.wait_for_text("#verdict", "healthy");
    browser.wait_for_text("#Pods", "Memory used");
    browser.wait_for_text("#Deployments", "2/2");
    browser.wait_for_text("main", "years left");
    browser.end_window_below("#Pods");
    browser.save_screenshot("console.png");
    check_timeline_shows_failures(cluster, browser);

    kubectl(cluster, "set image deployment/web web=web:2");
    let huge = "{apiVersion: v1, kind: Pod, metadata: {name: huge}, spec: {containers: \
        [{name: c, image: c, resources: {requests: {cpu: 100}}}]}}";
    apply(cluster, "default", huge);
    kubectl(cluster, "rollout status deployment/web");
    browser.wait_for_text("#problems", "pod default/huge cannot be scheduled");
    browser.wait_for_text("#verdict", "1 problem");
    browser.wait_for_text("#Pods", "huge");
    browser.click("Deployments", "web");
    browser.click("detail", "History");
    browser.wait_for_text("#detail", "-       - image: \"web:1\"");
    browser.save_screenshot("console-history.png");
    browser.click("dialog", "Close");

    check_slider_shows_deleted_objects(cluster, browser);
    check_objects_of_any_kind_are_shown_as_text(cluster, browser);
    check_header_counts_pods_that_never_start(cluster, browser);
}
