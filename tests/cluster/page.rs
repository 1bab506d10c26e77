//! Tests of the web console in headless Chromium, driven through WebDriver. Requires the Debian
//! packages `chromium` and `chromium-driver`.

use std::process::{Child, Command, Stdio};

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until};
use coterie_test_support::ports::free_address;
use serde_json::{Value, json};

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};

/// A browser session with one window.
struct Browser {
    driver: Child,
    /// The URL of the WebDriver session.
    session: String,
}

impl Browser {
    fn open(url: &str) -> Browser {
        let address = free_address();
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={}", address.port())).stdout(Stdio::null());
        let driver = driver.spawn().expect("chromedriver is installed");
        let mut browser = Browser { driver, session: format!("http://{address}/session") };
        let arguments = ["--headless", "--no-sandbox", "--disable-dev-shm-usage"];
        // Accept invalid certificates, because the browser does not trust the cluster's CA.
        let capabilities = json!({
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "SEVERE" },
        });
        let capabilities = json!({ "capabilities": { "alwaysMatch": capabilities } });
        let session = wait_for("the browser has started", WAIT_TIMEOUT, || {
            browser.post_webdriver_command("", &capabilities)
        });
        browser.session += &format!("/{}", session["sessionId"].as_str().expect("a session"));
        browser.post_webdriver_command("/url", &json!({ "url": url })).expect("the page is loaded");
        browser
    }

    fn post_webdriver_command(&self, path: &str, body: &Value) -> Result<Value, String> {
        let response = ureq::post(format!("{}{path}", self.session)).send(body.to_string());
        let text = response.and_then(|mut response| response.body_mut().read_to_string());
        let text = text.map_err(|error| error.to_string())?;
        Ok(serde_json::from_str::<Value>(&text).expect("JSON")["value"].take())
    }

    fn evaluate_javascript(&self, expression: &str) -> Value {
        let script = json!({ "script": format!("return {expression}"), "args": [] });
        self.post_webdriver_command("/execute/sync", &script).expect("the script runs")
    }

    /// Waits until the element `id` is visible and contains `expected`.
    #[track_caller]
    fn wait_for_text(&self, id: &str, expected: &str) {
        let element = format!("document.getElementById('{id}')");
        wait_until(&format!("#{id} contains {expected:?}"), WAIT_TIMEOUT, || {
            let text = self.evaluate_javascript(&format!(
                "{element}.checkVisibility() && {element}.innerText"
            ));
            if text.as_str().is_some_and(|content| content.contains(expected)) {
                Ok(())
            } else {
                Err(text)
            }
        });
    }

    /// Fills in a field and submits its form.
    fn submit_form(&self, id: &str, text: &str) {
        let field = format!("document.getElementById('{id}')");
        self.evaluate_javascript(&format!(
            "({field}.value = {}, {field}.form.requestSubmit())",
            json!(text)
        ));
    }

    fn count_elements(&self, selector: &str) -> Value {
        self.evaluate_javascript(&format!("document.querySelectorAll('{selector}').length"))
    }

    /// Fails if the page threw an exception or violated its content security policy. Network errors
    /// in the browser's log are allowed.
    fn assert_no_script_errors(&self) {
        let log =
            self.post_webdriver_command("/se/log", &json!({ "type": "browser" })).expect("the log");
        let mut entries = log.as_array().expect("a list").iter();
        assert!(entries.all(|entry| entry["source"] == "network"), "{log}");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = ureq::delete(&self.session).call();
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn open_console_tracks_node_failures() {
    let mut cluster = Cluster::start_with(3, &["--partitions=16"]);
    let xss_key = "<img src=x>";
    assert_eq!(
        run_coterie_cli(&cluster.nodes[0], &["put", xss_key, "12345", "--level", "all"]).0,
        0
    );
    let browser = Browser::open(&cluster.nodes[0].url("/ui"));
    browser.wait_for_text("health", "Healthy: all 3 nodes are up");
    browser.wait_for_text("keyspaces", "default\tlast write wins\t3\t1\t16 B");
    assert_eq!(browser.count_elements("#ring [data-node]"), 3);
    browser.submit_form("key", xss_key);
    browser.wait_for_text("replicas", "5 B");
    assert_eq!(
        (browser.count_elements("#replicas tbody tr"), browser.count_elements("img")),
        (json!(3), json!(0))
    );

    // The page must fit a phone screen without horizontal scrolling.
    let phone = json!({ "width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true });
    let command = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": phone });
    browser.post_webdriver_command("/goog/cdp/execute", &command).expect("a small screen");
    assert_eq!(browser.evaluate_javascript("document.documentElement.scrollWidth"), 360);

    cluster.nodes[2].kill();
    browser.wait_for_text("health", "Warning: n3 is down");
    cluster.nodes[1].kill();
    browser.wait_for_text("health", "Outage: n2 and n3 are down");
    assert_eq!(browser.count_elements("#ring [data-mark=\"no quorum\"]"), 1);
    cluster.nodes[0].kill();
    browser.wait_for_text("connection-error", "n1 is not responding");
    cluster.nodes.iter_mut().for_each(|node| node.start());
    browser.wait_for_text("health", "Healthy");
    assert_eq!(browser.count_elements("#connection-error[hidden]"), 1);
    browser.assert_no_script_errors();
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn console_respects_user_permissions() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=4"]));
    let node = &cluster.nodes[0];
    let run = |command: &str| {
        let (code, out, stderr) =
            run_with_node_certificate(node, node, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{stderr}");
        out.trim().to_owned()
    };
    run("put k 12345");
    let [reader, observer] = ["reader", "observer"].map(|role| {
        run(&format!("user create {role} --role {role}"));
        run(&format!("token create {role}"))
    });
    let browser = Browser::open(&node.url("/ui").replace("http:", "https:"));
    browser.wait_for_text("login", "requires authentication");
    assert_eq!(browser.count_elements("#nodes tr"), 0);

    browser.submit_form("token", &reader);
    browser.wait_for_text("login", "may not observe the cluster");
    browser.submit_form("key", "k");
    browser.wait_for_text("replicas", "5 B");
    assert_eq!(browser.count_elements("#nodes tr"), 0);

    browser.submit_form("token", &observer);
    browser.wait_for_text("nodes", "n1");
    browser.submit_form("key", "k");
    browser.wait_for_text("lookup-result", "may not read");
    assert_eq!(browser.count_elements("#replicas tr"), 0);
    assert_eq!(browser.evaluate_javascript("localStorage.length + sessionStorage.length"), 0);
    browser.assert_no_script_errors();
}
