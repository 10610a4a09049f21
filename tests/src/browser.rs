//! A headless Chromium, driven through ChromeDriver's WebDriver API.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use kontiki_wait::blocking::until_ok;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::ports::free_ports;
use crate::run::{COMMAND_TIMEOUT, run};

const MAX_CLICK_ATTEMPTS: usize = 10;
/// The key of an element's ID in WebDriver's responses.
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser with one window. Every method panics if the browser reports an error.
pub struct Browser {
    driver: Child,
    url: String,
    _home: tempfile::TempDir,
}

impl Browser {
    /// Starts a browser that can reach only the loopback address.
    pub fn start() -> Self {
        let home = tempfile::tempdir().expect("a temporary directory should be creatable");
        let port = free_ports(1)[0];
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .envs([("HOME", home.path()), ("TMPDIR", home.path())])
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .expect("chromedriver should start");
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            "--hide-scrollbars",
            "--window-size=1240,1100",
        ];
        // Chromium refuses to run as root with its sandbox.
        args.extend(nix::unistd::geteuid().is_root().then_some("--no-sandbox"));
        let mut browser = Self {
            driver,
            url: format!("http://127.0.0.1:{port}/session"),
            _home: home,
        };
        let capabilities = json!({"alwaysMatch": {"goog:chromeOptions": {"args": args}}});
        let session = browser.post("", &json!({ "capabilities": capabilities }));
        let id = session["sessionId"].as_str().unwrap_or_default();
        browser.url = format!("{}/{id}", browser.url);
        browser
    }

    #[track_caller]
    fn call(&self, path: &str, curl_args: &[&str]) -> Value {
        let value = self.try_call(path, curl_args);
        assert!(value["error"].is_null(), "{path}: {value}");
        value
    }

    /// Returns the response's value, which has the field `error` if the command failed.
    #[track_caller]
    fn try_call(&self, path: &str, curl_args: &[&str]) -> Value {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "--retry-connrefused",
            "--retry",
            "7",
        ])
        .args(curl_args)
        .arg(format!("{}{path}", self.url));
        let text = run(&mut curl, COMMAND_TIMEOUT).expect_ok();
        let mut response: Value = serde_json::from_str(&text).expect("WebDriver responds in JSON");
        response["value"].take()
    }

    #[track_caller]
    fn post(&self, path: &str, body: &Value) -> Value {
        self.call(path, &["--json", &body.to_string()])
    }

    /// Loads a page. Chromium aborts that whenever another test adds an address to the host.
    pub fn open(&self, url: &str) {
        let body = json!({ "url": url }).to_string();
        let value = until_ok("the page loads", || {
            let value = self.try_call("/url", &["--json", &body]);
            let is_aborted = value.to_string().contains("ERR_NETWORK_CHANGED");
            if is_aborted { Err(value) } else { Ok(value) }
        });
        assert!(value["error"].is_null(), "{url}: {value}");
    }

    /// Runs the body of a JavaScript function in the page, and returns its result.
    #[track_caller]
    pub fn evaluate(&self, script: &str) -> Value {
        self.post("/execute/sync", &json!({"script": script, "args": []}))
    }

    /// Waits until the visible text of an element contains `expected`, and returns that text.
    #[track_caller]
    pub fn wait_for_text(&self, selector: &str, expected: &str) -> String {
        let script = format!(
            "return document.querySelector({}).innerText",
            json!(selector)
        );
        until_ok(&format!("{selector} shows {expected:?}"), || {
            let text: String = self.evaluate(&script).as_str().unwrap_or_default().into();
            if text.contains(expected) {
                Ok(text)
            } else {
                Err(text)
            }
        })
    }

    /// Clicks the button or option with this text, inside the element with this ID.
    #[track_caller]
    pub fn click(&self, id: &str, text: &str) {
        let path = format!("//*[@id='{id}']//*[self::button or self::option][.='{text}']");
        // A refresh can replace the element between the two commands.
        for _ in 0..MAX_CLICK_ATTEMPTS {
            let element = self.find("xpath", &path);
            let value = self.try_call(&format!("/element/{element}/click"), &["--json", "{}"]);
            if value["error"] != "stale element reference" {
                assert!(value["error"].is_null(), "{path}: {value}");
                return;
            }
        }
        panic!("{path} is replaced before every click")
    }

    /// Types into an element.
    #[track_caller]
    pub fn type_into(&self, selector: &str, text: &str) {
        let element = self.find("css selector", selector);
        self.post(
            &format!("/element/{element}/value"),
            &json!({ "text": text }),
        );
    }

    #[track_caller]
    fn find(&self, using: &str, value: &str) -> String {
        let found = self.post("/element", &json!({"using": using, "value": value}));
        found[ELEMENT_KEY].as_str().unwrap_or_default().into()
    }

    /// Resizes the window so that it ends just below an element.
    pub fn end_window_below(&self, selector: &str) {
        let size = self.evaluate(&format!(
            "const end = document.querySelector({}).getBoundingClientRect().bottom + 10; \
             return {{width: outerWidth, height: Math.round(end) + outerHeight - innerHeight}}",
            json!(selector)
        ));
        self.post("/window/rect", &size);
    }

    /// Saves a picture of the window, if `KONTIKI_SCREENSHOTS` names a directory for it.
    pub fn save_screenshot(&self, name: &str) {
        let Some(dir) = std::env::var_os("KONTIKI_SCREENSHOTS") else {
            return;
        };
        let encoded = self.call("/screenshot", &[]);
        let png = base64::engine::general_purpose::STANDARD
            .decode(encoded.as_str().unwrap_or_default())
            .expect("WebDriver encodes screenshots in base64");
        let file = std::path::Path::new(&dir).join(name);
        std::fs::write(file, png).expect("the directory for screenshots should be writable");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let group = Pid::from_raw(self.driver.id().cast_signed());
        let stopped = killpg(group, Signal::SIGKILL).map_err(std::io::Error::from);
        if let Err(error) = stopped.and_then(|()| self.driver.wait()) {
            eprintln!("cannot stop chromedriver: {error}");
        }
    }
}
