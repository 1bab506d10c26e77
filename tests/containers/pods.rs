//! Containers that stand in for the pods of `docker/kubernetes/coterie.yaml`.
//!
//! Arguments, environment, user, mounts, probes and names in DNS all come from the manifest, and
//! the Secret from its script. `python3` with PyYAML reads them; `curl` makes the probes.

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::MutexGuard;
use serde_json::Value;
use tempfile::TempDir;

use crate::compose::{ALONE, free_network};
use crate::docker::{docker, printed, try_docker};
use crate::image::{Image, PROGRAM};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docker/kubernetes");
const NAMESPACE: &str = "shop";

/// The pods of the StatefulSet; removed with their network and volumes when dropped.
pub(crate) struct Pods {
    project: String,
    /// The first three numbers of all addresses.
    network: String,
    set: Value,
    /// Holds the volumes, the Secret's files, and the authority.
    root: TempDir,
    image: Image,
    _alone: MutexGuard<'static, ()>,
}

impl Pods {
    /// Reads the manifest, and makes the Secret. No pod runs yet.
    pub(crate) fn prepare() -> Pods {
        let alone = ALONE.lock();
        let all =
            documents(&fs::read_to_string(format!("{DIRECTORY}/coterie.yaml")).expect("read"));
        let set = all.iter().find(|it| it["kind"] == "StatefulSet").expect("a StatefulSet").clone();
        // Containers start all at once, and have names before they are ready. So must pods.
        assert_eq!(set["spec"]["podManagementPolicy"], "Parallel");
        let peers = all.iter().find(|it| it["metadata"]["name"] == set["spec"]["serviceName"]);
        assert_eq!(peers.expect("a service")["spec"]["publishNotReadyAddresses"], true);
        let project = format!("coterie-test-{}-pods", std::process::id());
        let image = Image::build(&format!("{project}:latest"));
        let network = free_network();
        docker(&["network", "create", "--subnet", &format!("{network}.0/24"), &project]);
        let root = tempfile::tempdir().expect("a temporary directory");
        let pods = Pods { project, network, set, root, image, _alone: alone };
        pods.make_secret();
        pods
    }

    fn spec(&self) -> &Value {
        &self.set["spec"]["template"]["spec"]
    }

    fn container(&self) -> &Value {
        &self.spec()["containers"][0]
    }

    pub(crate) fn name(&self, pod: usize) -> String {
        format!("{}-{pod}", text(&self.set["metadata"]["name"]))
    }

    fn id(&self, pod: usize) -> String {
        format!("{}-{pod}", self.project)
    }

    /// Gives a file to root and the pods' group, as Kubernetes does with volumes.
    fn share(&self, path: &Path, mode: u64) {
        let group = self.spec()["securityContext"]["fsGroup"].as_u64().expect("a group");
        chown(path, Some(0), Some(group as u32)).expect("the test runs as root");
        fs::set_permissions(path, Permissions::from_mode(mode as u32)).expect("our file");
    }

    fn make_secret(&self) {
        let mut script = Command::new(format!("{DIRECTORY}/secret.sh"));
        let made = script.arg(NAMESPACE).arg(self.root.path()).output().expect("a script");
        let secret = documents(&printed("secret.sh", made));
        let volume = &self.spec()["volumes"][0];
        assert_eq!(secret[0]["metadata"]["name"], volume["secret"]["secretName"]);
        let folder = self.root.path().join(text(&volume["name"]));
        fs::create_dir(&folder).expect("a folder");
        self.share(&folder, 0o755);
        for (name, coded) in secret[0]["data"].as_object().expect("files") {
            let file = folder.join(name);
            fs::write(&file, STANDARD.decode(text(coded)).expect("base64")).expect("written");
            self.share(&file, volume["secret"]["defaultMode"].as_u64().expect("a mode"));
        }
    }

    /// The option that mounts a volume. A pod without a claimed volume gets an empty one.
    fn mount(&self, pod: usize, mount: &Value) -> String {
        let name = text(&mount["name"]);
        let at = text(&mount["mountPath"]);
        let mut folder = self.root.path().join(name);
        if self.set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] == name {
            folder = self.root.path().join(self.name(pod));
            fs::create_dir_all(&folder).expect("a folder");
            self.share(&folder, 0o2775);
        }
        let access = if mount["readOnly"] == true { "ro" } else { "rw" };
        format!("--volume={}:{at}:{access}", folder.display())
    }

    /// Starts a pod at the address that ends in `host`.
    pub(crate) fn create(&self, pod: usize, host: usize) {
        let name = self.name(pod);
        let address = format!("{}.{host}", self.network);
        let container = self.container();
        let user = &self.spec()["securityContext"];
        let mut options = vec![
            format!("--name={}", self.id(pod)),
            format!("--network={}", self.project),
            format!("--ip={address}"),
            format!("--network-alias={name}.{}", text(&self.set["spec"]["serviceName"])),
            format!("--user={}:{}", user["runAsUser"], user["runAsGroup"]),
            format!("--read-only={}", container["securityContext"]["readOnlyRootFilesystem"]),
            format!("--stop-timeout={}", self.spec()["terminationGracePeriodSeconds"]),
        ];
        options.extend(items(&container["volumeMounts"]).map(|it| self.mount(pod, it)));
        let mut arguments: Vec<String> =
            items(&container["args"]).map(|it| text(it).into()).collect();
        for variable in items(&container["env"]) {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                None => text(&variable["value"]),
                Some("metadata.name") => &name,
                Some("status.podIP") => &address,
                // Not every Kubernetes sets the label.
                Some("metadata.labels['topology.kubernetes.io/zone']") => "",
                Some(other) => panic!("the test does not know the field {other}"),
            };
            let key = text(&variable["name"]);
            options.push(format!("--env={key}={value}"));
            arguments.iter_mut().for_each(|it| *it = it.replace(&format!("$({key})"), value));
        }
        let words = options.iter().chain([&self.image.tag]).chain(&arguments).map(String::as_str);
        let run = ["run", "--detach", "--cap-drop=ALL", "--security-opt=no-new-privileges"];
        docker(&run.into_iter().chain(words).collect::<Vec<&str>>());
    }

    /// Ends pods at once, by `stop` or `kill`, and deletes them. Their volumes stay.
    pub(crate) fn delete(&self, how: &str, pods: &[usize]) {
        let ids: Vec<String> = pods.iter().map(|pod| self.id(*pod)).collect();
        let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
        docker(&[&[how], &ids[..]].concat());
        docker(&[&["rm", "--force"], &ids[..]].concat());
    }

    pub(crate) fn lose_volume(&self, pod: usize) {
        fs::remove_dir_all(self.root.path().join(self.name(pod))).expect("a volume");
    }

    /// The status with which a pod answers one of the manifest's probes; "000" for no answer.
    pub(crate) fn probe(&self, pod: usize, probe: &str) -> String {
        let get = &self.container()[probe]["httpGet"];
        let port = items(&self.container()["ports"]).find(|port| port["name"] == get["port"]);
        let port = &port.expect("a named port")["containerPort"];
        self.http(pod, text(&get["scheme"]), &format!("{port}{}", text(&get["path"])))
    }

    /// The status of a request without a token, by a client that knows the Service's name.
    pub(crate) fn http(&self, pod: usize, scheme: &str, port_and_path: &str) -> String {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let address = docker(&["inspect", "--format", format, &self.id(pod)]);
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--max-time", "5", "--noproxy", "*", "--output", "/dev/null"]);
        curl.args(["--write-out", "%{http_code}", "--connect-to", &format!("::{address}:")]);
        curl.arg("--cacert").arg(self.root.path().join("ca.crt"));
        curl.arg(format!("{scheme}://coterie.{NAMESPACE}.svc:{port_and_path}"));
        String::from_utf8_lossy(&curl.output().expect("curl").stdout).into_owned()
    }

    /// Runs `coterie` in a pod, as `kubectl exec` does; its output, or its complaint.
    pub(crate) fn exec(&self, pod: usize, command: &str) -> Result<String, String> {
        let id = self.id(pod);
        let words = ["exec", &id, PROGRAM].into_iter().chain(command.split(' '));
        let output = try_docker(&words.collect::<Vec<&str>>());
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match output.status.success() {
            true => Ok(said(&output.stdout)),
            false => Err(said(&output.stdout) + &said(&output.stderr)),
        }
    }

    pub(crate) fn log(&self, pod: usize) -> String {
        String::from_utf8_lossy(&try_docker(&["logs", &self.id(pod)]).stderr).into_owned()
    }

    pub(crate) fn replicas(&self) -> usize {
        self.set["spec"]["replicas"].as_u64().expect("a number") as usize
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        for pod in 0..self.replicas() {
            if std::thread::panicking() {
                eprintln!("--- log of {} ---\n{}", self.name(pod), self.log(pod));
            }
            try_docker(&["rm", "--force", &self.id(pod)]);
        }
        try_docker(&["network", "rm", &self.project]);
    }
}

/// The documents of a text in YAML.
fn documents(yaml: &str) -> Vec<Value> {
    let script =
        "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)";
    let mut python = Command::new("python3");
    python.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().expect("python3");
    python.stdin.take().expect("a pipe").write_all(yaml.as_bytes()).expect("python3 reads");
    let json = printed("python3 with PyYAML", python.wait_with_output().expect("a child of ours"));
    serde_json::from_str(&json).expect("JSON")
}

#[track_caller]
fn text(value: &Value) -> &str {
    value.as_str().expect("a text in the manifest")
}

#[track_caller]
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().expect("a list in the manifest").iter()
}
