//! The ring page in a headless Chromium, which is driven by WebDriver (Debian's `chromium` and
//! `chromium-driver`).

use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::enrolment::{by_owner, start_secure};
use crate::harness::{Cluster, PATIENCE, coterie, free_address, wait_for, wait_until};

/// A browser with one window.
struct Browser {
    driver: Child,
    /// The address of its session.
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
        // The cluster's own authority is unknown to a new browser.
        let wanted = json!({
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "SEVERE" },
        });
        let wanted = json!({ "capabilities": { "alwaysMatch": wanted } });
        let made = wait_for("a browser runs", PATIENCE, || browser.post("", &wanted));
        browser.session += &format!("/{}", made["sessionId"].as_str().expect("a session"));
        browser.post("/url", &json!({ "url": url })).expect("the page is loaded");
        browser
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value, String> {
        let answer = ureq::post(format!("{}{path}", self.session)).send(body.to_string());
        let text = answer.and_then(|mut it| it.body_mut().read_to_string());
        let text = text.map_err(|error| error.to_string())?;
        Ok(serde_json::from_str::<Value>(&text).expect("JSON")["value"].take())
    }

    fn evaluate(&self, expression: &str) -> Value {
        let script = json!({ "script": format!("return {expression}"), "args": [] });
        self.post("/execute/sync", &script).expect("the script runs")
    }

    /// Waits until an element is visible and has these words.
    #[track_caller]
    fn await_text(&self, id: &str, words: &str) {
        let element = format!("document.getElementById('{id}')");
        wait_until(&format!("#{id} says {words:?}"), PATIENCE, || {
            let text =
                self.evaluate(&format!("{element}.checkVisibility() && {element}.innerText"));
            if text.as_str().is_some_and(|it| it.contains(words)) { Ok(()) } else { Err(text) }
        });
    }

    /// Fills a field in, and sends its form.
    fn enter(&self, id: &str, text: &str) {
        let field = format!("document.getElementById('{id}')");
        self.evaluate(&format!("({field}.value = {}, {field}.form.requestSubmit())", json!(text)));
    }

    fn count(&self, selector: &str) -> Value {
        self.evaluate(&format!("document.querySelectorAll('{selector}').length"))
    }

    /// Fails if the page's script has thrown, or has offended against its own policy.
    fn check_log(&self) {
        let log = self.post("/se/log", &json!({ "type": "browser" })).expect("the log");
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
#[ignore = "needs Chromium and its driver"]
fn the_page_follows_nodes_that_die_while_it_stands_open() {
    let mut cluster = Cluster::start_with(3, &["--partitions=16"]);
    let hostile = "<img src=x>";
    assert_eq!(coterie(&cluster.nodes[0], &["put", hostile, "12345", "--level", "all"]).0, 0);
    let browser = Browser::open(&cluster.nodes[0].url("/ui"));
    browser.await_text("verdict", "All is well: all 3 nodes are up");
    browser.await_text("keyspaces", "default\tlast write wins\t3\t1\t16 B");
    assert_eq!(browser.count("#ring [data-node]"), 3);
    browser.enter("key", hostile);
    browser.await_text("replicas", "5 B");
    assert_eq!((browser.count("#replicas tbody tr"), browser.count("img")), (json!(3), json!(0)));

    // A phone shows all of it without scrolling sideways.
    let phone = json!({ "width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true });
    let order = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": phone });
    browser.post("/goog/cdp/execute", &order).expect("a small screen");
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth"), 360);

    cluster.nodes[2].kill();
    browser.await_text("verdict", "Warning: n3 is down");
    cluster.nodes[1].kill();
    browser.await_text("verdict", "Outage: n2 and n3 are down");
    assert_eq!(browser.count("#ring [data-mark=\"no quorum\"]"), 1);
    cluster.nodes[0].kill();
    browser.await_text("trouble", "n1 does not answer this page");
    cluster.nodes.iter_mut().for_each(|node| node.start());
    browser.await_text("verdict", "All is well");
    assert_eq!(browser.count("#trouble[hidden]"), 1);
    browser.check_log();
}

#[test]
#[ignore = "needs Chromium and its driver"]
fn the_page_shows_no_more_than_its_user_may_see() {
    let cluster = start_secure(Cluster::prepare(1, &["--partitions=4"]));
    let node = &cluster.nodes[0];
    let run = |command: &str| {
        let (code, out, said) = by_owner(node, node, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{said}");
        out.trim().to_owned()
    };
    run("put k 12345");
    let [reader, observer] = ["reader", "observer"].map(|role| {
        run(&format!("user create {role} --role {role}"));
        run(&format!("token create {role}"))
    });
    let browser = Browser::open(&node.url("/ui").replace("http:", "https:"));
    browser.await_text("login", "serves only its users");
    assert_eq!(browser.count("#nodes tr"), 0);

    browser.enter("token", &reader);
    browser.await_text("login", "right to observe");
    browser.enter("key", "k");
    browser.await_text("replicas", "5 B");
    assert_eq!(browser.count("#nodes tr"), 0);

    browser.enter("token", &observer);
    browser.await_text("nodes", "n1");
    browser.enter("key", "k");
    browser.await_text("found", "right to read");
    assert_eq!(browser.count("#replicas tr"), 0);
    assert_eq!(browser.evaluate("localStorage.length + sessionStorage.length"), 0);
    browser.check_log();
}
