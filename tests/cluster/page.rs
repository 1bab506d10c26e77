//! Tests of the web console in headless Chromium, driven through WebDriver. Requires the Debian
//! packages `chromium` and `chromium-driver`.
//!
//! If `COTERIE_TEST_SCREENSHOTS` is the absolute path of a directory, screenshots are saved there.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coterie_net::tls::public::http_client_builder;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, run_http_exchange, send_http_request,
    wait_for, wait_until,
};
use coterie_test_support::load::{Workload, WorkloadMix, new_writers};
use coterie_test_support::ports::free_address;
use coterie_test_support::rng::SimRng;
use serde_json::{Value, json};

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::events::wait_for_fresh_samples;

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
        let arguments =
            ["--headless", "--no-sandbox", "--disable-dev-shm-usage", "--hide-scrollbars"];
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
        let url = format!("{}{path}", self.session);
        let client = http_client_builder(Vec::new()).no_proxy().build().expect("an HTTP client");
        let request = client.post(url).body(body.to_string());
        // Starting the browser can take long on a busy machine.
        let text = run_http_exchange(4 * WAIT_TIMEOUT, async move {
            Ok(request.send().await?.error_for_status()?.text().await?)
        });
        let text = text.map_err(|error| format!("{error:#}"))?;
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
                "{element}?.checkVisibility() && {element}.innerText"
            ));
            if text.as_str().is_some_and(|content| content.contains(expected)) {
                Ok(())
            } else {
                Err(text)
            }
        });
    }

    /// Waits until exactly `expected` elements match `selector`.
    #[track_caller]
    fn wait_for_count(&self, selector: &str, expected: u64) {
        wait_until(&format!("{expected} elements match {selector}"), WAIT_TIMEOUT, || {
            let count = self.count_elements(selector);
            if count == expected { Ok(()) } else { Err(count) }
        });
    }

    /// Waits for an element that matches `selector` and contains `text`, and clicks it.
    #[track_caller]
    fn click(&self, selector: &str, text: &str) {
        let script = format!(
            "[...document.querySelectorAll({})].filter((it) => it.textContent.includes({}))\
             .slice(0, 1).map((it) => it.click()).length",
            json!(selector),
            json!(text)
        );
        wait_until(&format!("{selector} with {text:?} is clicked"), WAIT_TIMEOUT, || {
            let clicked = self.evaluate_javascript(&script);
            if clicked == 1 { Ok(()) } else { Err(clicked) }
        });
    }

    /// Opens a page of the console without reloading it.
    fn navigate(&self, fragment: &str) {
        self.evaluate_javascript(&format!("location.hash = {}", json!(fragment)));
    }

    /// Sends a command of the Chrome DevTools Protocol.
    fn send_devtools_command(&self, name: &str, parameters: &Value) -> Value {
        let command = json!({ "cmd": name, "params": parameters });
        self.post_webdriver_command("/goog/cdp/execute", &command).expect(name)
    }

    /// Makes the window as narrow as a phone's screen.
    fn emulate_phone(&self) {
        let phone = json!({ "width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true });
        self.send_devtools_command("Emulation.setDeviceMetricsOverride", &phone);
    }

    /// Saves the top of the page as `NAME.png`, if `COTERIE_TEST_SCREENSHOTS` is set.
    fn save_screenshot(&self, name: &str) {
        let Some(directory) = std::env::var_os("COTERIE_TEST_SCREENSHOTS") else { return };
        let directory = PathBuf::from(directory);
        let mut screen =
            json!({ "width": 1280, "height": 740, "deviceScaleFactor": 1, "mobile": false });
        self.send_devtools_command("Emulation.setDeviceMetricsOverride", &screen);
        // End the picture below the ring, whose position depends on the number of findings.
        let bottom = "document.getElementById('ring').parentNode.getBoundingClientRect().bottom";
        screen["height"] = self.evaluate_javascript(&format!("Math.round({bottom}) + 13"));
        self.send_devtools_command("Emulation.setDeviceMetricsOverride", &screen);
        let image = self.send_devtools_command("Page.captureScreenshot", &json!({}));
        let png = STANDARD.decode(image["data"].as_str().expect("an image")).expect("base64");
        std::fs::create_dir_all(&directory).expect("a directory");
        std::fs::write(directory.join(format!("{name}.png")), png).expect("a file");
    }

    /// Fails if the page needs horizontal scrolling after [`Browser::emulate_phone`].
    #[track_caller]
    fn assert_fits_phone(&self) {
        assert_eq!(self.evaluate_javascript("document.documentElement.scrollWidth"), 360);
    }

    /// Fills in a field and submits its form.
    fn submit_form(&self, id: &str, text: &str) {
        self.wait_for_count(&format!("#{id}"), 1);
        let field = format!("document.getElementById('{id}')");
        self.evaluate_javascript(&format!(
            "({field}.value = {}, {field}.form.requestSubmit())",
            json!(text)
        ));
    }

    /// Replaces the text of a field, as typing does.
    fn type_text(&self, id: &str, text: &str) {
        let field = format!("document.getElementById('{id}')");
        self.evaluate_javascript(&format!(
            "({field}.value = {}, {field}.dispatchEvent(new Event('input')))",
            json!(text)
        ));
    }

    /// Waits until the overview shows a number of pending hints that `is_expected`, and returns it.
    #[track_caller]
    fn wait_for_hints(&self, what: &str, is_expected: impl Fn(u64) -> bool) -> u64 {
        let script =
            "Number(document.getElementById('hint-count').textContent.replaceAll(',', ''))";
        wait_for(what, WAIT_TIMEOUT, || {
            let shown = self.evaluate_javascript(script);
            shown.as_u64().filter(|count| is_expected(*count)).ok_or(shown)
        })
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
        let _ = send_http_request("DELETE", &self.session, &[], b"");
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

/// Markup that would run a script if the console parsed it.
const MARKUP: &str = "<img src=x onerror=alert(1)>";

fn run_cli(node: &NodeProcess, arguments: &[&str]) {
    let (code, _, stderr) = run_coterie_cli(node, arguments);
    assert_eq!(code, 0, "{arguments:?}: {stderr}");
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn console_does_not_show_zero_keys_before_they_are_counted() {
    // The seed is never started.
    let mut cluster = Cluster::prepare(2, &[]);
    let node = &mut cluster.nodes[1];
    node.start();
    wait_until("the node responds", WAIT_TIMEOUT, || node.status().map(drop));
    let browser = Browser::open(&node.url("/ui"));
    browser.wait_for_text("summary", "not counted yet");
    browser.click("#nodes a", "n2");
    browser.wait_for_text("node", "not counted yet");
    browser.assert_no_script_errors();
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn open_console_tracks_node_failures() {
    let mut cluster = Cluster::start_with(3, &["--partitions=16"]);
    run_cli(&cluster.nodes[0], &["put", "<img src=x>", "12345", "--level", "all"]);
    let browser = Browser::open(&cluster.nodes[0].url("/ui"));
    browser.wait_for_text("health", "Healthy: all 3 nodes are up");
    browser.wait_for_text("keyspaces", "default\tlast write wins\t–\t3\t2\t2\t1\t16 B");
    browser.wait_for_text("availability", "tolerates the loss of any one node");
    assert_eq!(browser.count_elements("#ring [data-track]"), 3);
    wait_for_fresh_samples(&cluster.nodes[..1]);
    assert!(browser.count_elements(".chart .value-tick").as_u64() >= Some(6));
    assert!(browser.count_elements(".chart .time-tick").as_u64() >= Some(6));
    browser.emulate_phone();
    browser.assert_fits_phone();

    // The page of a node shows data that only that node has, although another node serves it.
    browser.click("#nodes a", "n3");
    browser.wait_for_text("node-details", "Peers, as this node sees them");
    browser.wait_for_text("node-events", "n3 started");
    browser.wait_for_count(".chart .line.error[d^=M]", 1);
    browser.assert_fits_phone();
    browser.navigate("#/keys?key=<img src=x>");
    browser.wait_for_text("replicas", "5 B");
    assert_eq!(browser.count_elements("#replicas tbody tr"), 3);
    assert_eq!(browser.count_elements("main img"), 0);

    browser.click("#pages a", "Events");
    cluster.nodes[2].kill();
    browser.wait_for_text("events", "n3 became unreachable");
    browser.assert_fits_phone();
    browser.click("#pages a", "Overview");
    browser.wait_for_text("health", "Warning: all keyspaces are available");
    browser.wait_for_text("health", "n3 is down");
    browser.wait_for_text("ring-legend", "behind\n16 partitions");
    cluster.nodes[1].kill();
    browser.wait_for_text("health", "Outage: ");
    browser.wait_for_text("health", "n2 and n3 are down");
    browser.wait_for_text("ring-legend", "unavailable\n16 partitions\n32 replicas");
    browser.wait_for_text("availability", "default\nreads unavailable\nwrites unavailable");
    browser.assert_fits_phone();
    // Without a quorum the value cannot be read, but the surviving replica is still shown.
    browser.navigate("#/keys?key=<img src=x>");
    browser.wait_for_text("replicas", "5 B");
    assert_eq!(browser.count_elements("#value .error"), 1);

    browser.click("#pages a", "Overview");
    cluster.nodes[0].kill();
    browser.wait_for_text("connection-error", "n1 is not responding");
    cluster.nodes.iter_mut().for_each(|node| node.start());
    browser.wait_for_text("health", "Healthy");
    browser.wait_for_count("#connection-error[hidden]", 1);
    browser.assert_no_script_errors();
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn ring_falls_behind_and_returns_to_sync_when_a_node_is_killed_under_load() {
    const ALL_IN_SYNC: &str = "in sync\n256 partitions\n768 replicas";
    let mut cluster = Cluster::start_with(3, &["--partitions=256"]);
    let create = ["keyspace", "create", "settings", "--read-quorum=1", "--write-quorum=3"];
    run_cli(&cluster.nodes[0], &create);
    let browser = Browser::open(&cluster.nodes[0].url("/ui"));
    browser.wait_for_text("ring-legend", ALL_IN_SYNC);
    let writers = new_writers(1, &SimRng::new(0));
    let load = Workload::start(&cluster.nodes[..2], writers, WorkloadMix::SMALL, false);

    let owners = cluster.nodes[0].get("/v1/admin/ring?key=user:42").expect_status(200).json();
    browser.type_text("ring-key", "user:42");
    browser.wait_for_text("ring-selection", &format!("Partition {}\n", owners["partition"]));
    assert_eq!(browser.count_elements("#ring .marker circle"), 3);
    browser.save_screenshot("1-healthy");

    cluster.nodes[2].kill();
    browser.wait_for_text("ring-legend", "behind\n256 partitions");
    browser.wait_for_text("ring-selection", "n3\nunavailable");
    browser.wait_for_count("#ring [data-track=n3] .unavailable", 1);
    browser.wait_for_text("health", "Degraded: ");
    browser.wait_for_text("availability", "default\nreads available\nwrites available");
    browser.wait_for_text("availability", "settings\nreads available\nwrites unavailable");
    browser.wait_for_text("availability", "needs W = 3");
    let mut hints = 0;
    for _ in 0..3 {
        hints = browser.wait_for_hints("hints pile up", |count| count > hints);
    }
    browser.save_screenshot("2-node-down");

    browser.click("#availability a", "settings");
    browser.wait_for_text("ring-legend", "unavailable\n256 partitions");
    browser.save_screenshot("3-keyspace-unavailable");
    browser.click("#availability a", "default");
    browser.wait_for_text("ring-legend", "behind\n256 partitions");

    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    load.finish();
    browser.wait_for_hints("the hints have drained", |count| count == 0);
    browser.wait_for_text("ring-legend", ALL_IN_SYNC);
    browser.wait_for_count("#ring path.state:not(.in_sync)", 0);
    browser.wait_for_text("health", "Healthy: ");
    browser.save_screenshot("4-healed");
    browser.assert_no_script_errors();
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn console_shows_untrusted_values_and_backups() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let put_raw = |path: &str, value: &[u8]| {
        let headers = [("content-type", "application/octet-stream")];
        node.http_request("PUT", path, &headers, value).expect_status(200);
    };
    let document = format!(r#"{{"id":9007199254740993,"html":"{MARKUP}"}}"#);
    put_raw("/kv/doc:json?ttl=150m", document.as_bytes());
    put_raw("/kv/doc:binary", b"\xff\x00AB");
    put_raw("/kv/doc:large", &vec![b'x'; 100_000]);
    run_cli(node, &["put", &format!("doc:a/../?#%&+\u{202e}{MARKUP}"), MARKUP]);
    let puts = (0..120).map(|n| json!({ "op": "put", "key": format!("row:{n}"), "value": "" }));
    let batch = json!({ "operations": puts.collect::<Vec<_>>() }).to_string();
    node.http_request("POST", "/v1/kv/default?op=batch", &[], batch.as_bytes()).expect_status(200);
    run_cli(node, &["keyspace", "create", "carts", "--merge", "siblings"]);
    put_raw("/v1/kv/carts/ada", b"tea");
    put_raw("/v1/kv/carts/ada", b"\xfe");
    run_cli(node, &["keyspace", "create", "tags", "--merge", "record"]);
    run_cli(node, &["update", "post", "--add", &format!("={MARKUP}"), "-k", "tags"]);
    run_cli(node, &["keyspace", "create", "jobs", "--mode", "strong", "--shards", "1"]);
    let mut redis = crate::redis::RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call("SELECT jobs"), "+OK");
    assert_eq!(redis.call(format!("RPUSH queue{}", " <img/src=x>".repeat(120))), ":120");
    assert_eq!(redis.call(b"ZADD retries inf \xff 10 a 9 c 9 b -inf d"), ":5");
    let destination = cluster.root.path().join("backups");
    std::fs::create_dir(&destination).expect("a directory");
    let destination = destination.to_str().expect("UTF-8");
    run_cli(node, &["backup", "create", destination, "--name", "first"]);

    let browser = Browser::open(&node.url("/ui#/keys"));
    browser.emulate_phone();
    browser.wait_for_count(".keys li", 100);
    browser.click("#more-keys", "");
    browser.wait_for_count(".keys li", 124);
    browser.submit_form("prefix", "doc:");
    browser.wait_for_count(".keys li", 4);

    // JSON is indented without rounding its numbers.
    browser.click(".keys a", "doc:json");
    browser.wait_for_text("value", "{\n  \"id\": 9007199254740993,\n");
    browser.wait_for_text("key-details", "TTL\n2 h");
    let version = node.get("/kv/doc:json").json()["version"].take();
    browser.wait_for_text("key-details", version.as_str().expect("a version"));
    assert_eq!(browser.count_elements("main img"), 0);
    browser.click("#value button", "Text");
    browser.wait_for_text("value", &document);
    browser.click("#value button", "Hex");
    browser.wait_for_text("value", "0000  7b 22 69 64");
    browser.assert_fits_phone();
    browser.click(".keys a", "doc:binary");
    browser.wait_for_text("value", "0000  ff 00 41 42");
    browser.click(".keys a", "doc:large");
    browser.wait_for_text("value", "Showing the first 64 KiB");
    // The character that reverses the direction of text is shown as an escape.
    browser.click(".keys a", "doc:a/../?#%&+\\u202e<img");
    browser.wait_for_text("value", MARKUP);
    assert_eq!(browser.count_elements("main img"), 0);
    browser.assert_fits_phone();

    browser.navigate("#/keys?keyspace=carts&key=ada");
    browser.wait_for_text("value", "tea");
    browser.wait_for_text("value", "0000  fe");
    browser.navigate("#/keys?keyspace=tags&key=post");
    browser.wait_for_text("value", "A set of 1 element");
    assert_eq!(browser.count_elements("main img"), 0);
    browser.navigate("#/keys?keyspace=jobs&key=queue");
    browser.wait_for_text("key-list", "list · 120");
    browser.wait_for_text("value", "A list of 120 elements, showing 100");
    browser.click("#more-elements", "");
    browser.wait_for_count("#elements tbody tr", 120);
    assert_eq!(browser.count_elements("main img"), 0);
    browser.assert_fits_phone();
    browser.click(".keys a", "retries");
    browser.wait_for_text("elements", "0xff");
    let cells = "[...document.querySelectorAll('#elements td')].map(td => td.textContent).join()";
    assert_eq!(browser.evaluate_javascript(cells), "d,-inf,b,9,c,9,a,10,0xff,inf");
    browser.navigate("#/keys?key=absent");
    browser.wait_for_text("value", "This key has no value");

    browser.click("#pages a", "Backups");
    browser.wait_for_text("schedules", "No backups are scheduled");
    browser.submit_form("destination", destination);
    browser.wait_for_text("backups", "first");
    // The destination of a schedule is listed without being entered.
    run_cli(node, &["backup", "schedule", destination, "--every", "1d", "--keep", "2"]);
    browser.click("#pages a", "Events");
    browser.wait_for_text("events", "backup first completed");
    browser.click("#pages a", "Backups");
    browser.wait_for_text("schedules", destination);
    browser.wait_for_text("backups", "first");
    browser.assert_fits_phone();
    browser.assert_no_script_errors();

    // Even a bug in the console could neither parse markup nor write a key.
    let parse = "(() => { try { document.body.innerHTML = '<b>' } catch (e) { return e.name } })()";
    assert_eq!(browser.evaluate_javascript(parse), "TypeError");
    let delete = "fetch('/kv/doc:json', { method: 'DELETE' }).then((response) => response.status)";
    assert_eq!(browser.evaluate_javascript(delete), 403);
}

#[test]
#[ignore = "requires Chromium and chromedriver"]
fn console_shows_the_fields_of_records() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    run_cli(node, &["keyspace", "create", "users", "--merge", "record"]);
    let update = |operations: Value| {
        let body = json!({ "operations": operations }).to_string();
        let path = "/v1/kv/users/ada?op=update";
        node.http_request("POST", path, &[], body.as_bytes()).expect_status(200);
    };
    update(json!([
        { "field": "roles", "add_elements": ["author", MARKUP] },
        { "field": "logins", "increment": 2 },
        { "field": "bytes", "increment": 9_007_199_254_740_993_i64 },
        { "field": "avatar", "set_hex": "ff00" },
        { "field": "notes", "set": "x".repeat(201) },
        { "field": MARKUP, "set": MARKUP },
    ]));

    let browser = Browser::open(&node.url("/ui#/keys?keyspace=users&key=ada"));
    browser.emulate_phone();
    browser.wait_for_text("value", "A record of 6 fields");
    let rows = "[...document.querySelectorAll('#value tbody tr')]\
                .map(row => [...row.cells].map(cell => cell.textContent))";
    let expected = json!([
        [MARKUP, "value", MARKUP],
        ["avatar", "value", "0xff00"],
        ["bytes", "counter", "9007199254740993"],
        ["logins", "counter", "2"],
        ["notes", "value", format!("{}…", "x".repeat(200))],
        ["roles", "set of 2 elements", format!(r#"["{MARKUP}","author"]"#)],
    ]);
    assert_eq!(browser.evaluate_javascript(rows), expected);
    assert_eq!(browser.count_elements("main img"), 0);
    browser.assert_fits_phone();

    browser.navigate("#/keys?keyspace=users&key=absent");
    browser.wait_for_text("value", "This key has no value");
    update((0..995).map(|number| json!({ "field": number.to_string(), "set": "x" })).collect());
    browser.navigate("#/keys?keyspace=users&key=ada");
    browser.wait_for_text("value", "A record of 1,001 fields, showing the first 1000");
    assert_eq!(browser.count_elements("#value tbody tr"), 1000);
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
    run("put user:1 12345");
    run("put secret hunter2");
    run("keyspace create billing");
    run("role create support");
    run("role grant support read -k default --prefix user:");
    let [support, observer] = ["support", "observer"].map(|role| {
        run(&format!("user create {role} --role {role}"));
        run(&format!("token create {role}"))
    });
    let browser = Browser::open(&node.url("/ui").replace("http:", "https:"));
    browser.wait_for_text("login", "requires authentication");
    assert_eq!(browser.count_elements("main *, nav *"), 0);

    // The key browser starts at the only prefix that the user may read.
    browser.submit_form("token", &support);
    browser.click(".keys a", "user:1");
    browser.wait_for_text("value", "12345");
    browser.wait_for_text("replicas", "5 B");
    assert_eq!(browser.count_elements("#keyspace option"), 1);
    assert_eq!(browser.count_elements("nav a"), 1);
    browser.navigate("#/keys?prefix=s&key=secret");
    browser.wait_for_text("key-list", "permission denied");
    browser.wait_for_text("key-details", "permission denied");
    browser.navigate("#/overview");
    browser.wait_for_text("page", "may not observe the cluster");
    browser.click("#log-out", "");
    browser.wait_for_text("login", "logged out");
    assert_eq!(browser.count_elements("main *, nav *"), 0);

    browser.submit_form("token", &observer);
    browser.wait_for_text("nodes", "n1");
    browser.navigate("#/keys?key=user:1");
    browser.wait_for_text("page", "may not read");
    assert_eq!(browser.count_elements("#value, #replicas"), 0);
    browser.navigate("#/backups");
    browser.wait_for_text("page", "may not administer the cluster");
    assert_eq!(browser.evaluate_javascript("localStorage.length + sessionStorage.length"), 0);

    // The console ends the session as soon as the token stops working.
    run("user drop observer");
    browser.wait_for_text("login", "Log in");
    assert_eq!(browser.count_elements("main *, nav *"), 0);
    browser.assert_no_script_errors();
}
