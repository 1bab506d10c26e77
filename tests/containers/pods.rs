//! Emulates the pods of the Helm chart with Docker containers.
//!
//! The arguments, environment, user, mounts, probes and DNS names come from the rendered
//! manifest, and the Secret comes from `secret.sh`. Requires `helm`, `python3` with PyYAML to parse
//! the manifest, and `curl` to run the probes.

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

use crate::compose::{SERIAL_LOCK, find_free_subnet};
use crate::docker::{assert_success_and_get_stdout, run_docker, try_run_docker};
use crate::image::{BINARY_PATH, ContainerImage};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docker/helm");
const NAMESPACE: &str = "shop";

/// Docker containers that emulate the pods of the StatefulSet. Dropping this value removes them,
/// along with their network and volumes.
pub(crate) struct EmulatedPods {
    project: String,
    /// The first three octets of the IPv4 subnet of the pods' Docker network.
    network: String,
    stateful_set: Value,
    /// A temporary directory that contains the pods' volumes, the Kubernetes Secret's files and the
    /// CA certificate.
    root: TempDir,
    image: ContainerImage,
    _serial_guard: MutexGuard<'static, ()>,
}

impl EmulatedPods {
    /// Renders the chart and creates the Secret, without starting any pod.
    pub(crate) fn prepare() -> EmulatedPods {
        let guard = SERIAL_LOCK.lock();
        let manifests = parse_yaml(&render_chart());
        let stateful_set = manifests
            .iter()
            .find(|manifest| manifest["kind"] == "StatefulSet")
            .expect("a StatefulSet")
            .clone();
        // This emulation starts containers in parallel and gives them DNS names before they are
        // ready. Check that the Kubernetes manifest requests the same behavior, so that the
        // emulation is faithful.
        assert_eq!(stateful_set["spec"]["podManagementPolicy"], "Parallel");
        let peers = manifests
            .iter()
            .find(|manifest| manifest["metadata"]["name"] == stateful_set["spec"]["serviceName"]);
        assert_eq!(peers.expect("a service")["spec"]["publishNotReadyAddresses"], true);
        let project = format!("coterie-test-{}-pods", std::process::id());
        let image = ContainerImage::build(&format!("{project}:latest"));
        let network = find_free_subnet();
        run_docker(&["network", "create", "--subnet", &format!("{network}.0/24"), &project]);
        let root = tempfile::tempdir().expect("a temporary directory");
        let pods =
            EmulatedPods { project, network, stateful_set, root, image, _serial_guard: guard };
        pods.create_secret();
        pods
    }

    fn pod_spec(&self) -> &Value {
        &self.stateful_set["spec"]["template"]["spec"]
    }

    fn container_spec(&self) -> &Value {
        &self.pod_spec()["containers"][0]
    }

    pub(crate) fn pod_name(&self, pod: usize) -> String {
        format!("{}-{pod}", as_manifest_str(&self.stateful_set["metadata"]["name"]))
    }

    fn container_name(&self, pod: usize) -> String {
        format!("{}-{pod}", self.project)
    }

    /// Sets a file's owner to root and its group to `fsGroup`, as Kubernetes does for volumes.
    fn set_ownership(&self, path: &Path, mode: u64) {
        let group = self.pod_spec()["securityContext"]["fsGroup"].as_u64().expect("a group");
        chown(path, Some(0), Some(group as u32)).expect("the test runs as root");
        fs::set_permissions(path, Permissions::from_mode(mode as u32)).expect("a mode");
    }

    fn create_secret(&self) {
        let mut script = Command::new(format!("{DIRECTORY}/secret.sh"));
        let output = script.arg(NAMESPACE).arg(self.root.path()).output().expect("a script");
        let secret = parse_yaml(&assert_success_and_get_stdout("secret.sh", output));
        let volume = &self.pod_spec()["volumes"][0];
        assert_eq!(secret[0]["metadata"]["name"], volume["secret"]["secretName"]);
        let dir = self.root.path().join(as_manifest_str(&volume["name"]));
        fs::create_dir(&dir).expect("a directory");
        self.set_ownership(&dir, 0o755);
        for (name, encoded) in secret[0]["data"].as_object().expect("files") {
            let file = dir.join(name);
            fs::write(&file, STANDARD.decode(as_manifest_str(encoded)).expect("base64"))
                .expect("written");
            self.set_ownership(&file, volume["secret"]["defaultMode"].as_u64().expect("a mode"));
        }
    }

    /// Returns the `docker run` option for one of the manifest's volume mounts. If the mount is for
    /// the pod's persistent volume, also creates the volume's directory unless it already exists.
    fn docker_mount_option(&self, pod: usize, mount: &Value) -> String {
        let name = as_manifest_str(&mount["name"]);
        let mount_path = as_manifest_str(&mount["mountPath"]);
        let mut dir = self.root.path().join(name);
        if self.stateful_set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] == name {
            dir = self.root.path().join(self.pod_name(pod));
            fs::create_dir_all(&dir).expect("a directory");
            self.set_ownership(&dir, 0o2775);
        }
        let access = if mount["readOnly"] == true { "ro" } else { "rw" };
        format!("--volume={}:{mount_path}:{access}", dir.display())
    }

    /// Starts the container for pod number `pod`, with `host` as the last octet of its IP address.
    pub(crate) fn create_pod(&self, pod: usize, host: usize) {
        let name = self.pod_name(pod);
        let address = format!("{}.{host}", self.network);
        let container = self.container_spec();
        let user = &self.pod_spec()["securityContext"];
        let mut options = vec![
            format!("--name={}", self.container_name(pod)),
            format!("--network={}", self.project),
            format!("--ip={address}"),
            format!(
                "--network-alias={name}.{}",
                as_manifest_str(&self.stateful_set["spec"]["serviceName"])
            ),
            format!("--user={}:{}", user["runAsUser"], user["runAsGroup"]),
            format!("--read-only={}", container["securityContext"]["readOnlyRootFilesystem"]),
            format!("--stop-timeout={}", self.pod_spec()["terminationGracePeriodSeconds"]),
        ];
        options.extend(
            manifest_list_items(&container["volumeMounts"])
                .map(|mount| self.docker_mount_option(pod, mount)),
        );
        let mut arguments: Vec<String> = manifest_list_items(&container["args"])
            .map(|arg| as_manifest_str(arg).into())
            .collect();
        for variable in manifest_list_items(&container["env"]) {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                None => as_manifest_str(&variable["value"]),
                Some("metadata.name") => &name,
                Some("status.podIP") => &address,
                // Leave the zone label empty, because not all Kubernetes versions set it on pods.
                Some("metadata.labels['topology.kubernetes.io/zone']") => "",
                Some(other) => panic!("unsupported field path {other}"),
            };
            let key = as_manifest_str(&variable["name"]);
            options.push(format!("--env={key}={value}"));
            arguments.iter_mut().for_each(|arg| *arg = arg.replace(&format!("$({key})"), value));
        }
        let args = options.iter().chain([&self.image.tag]).chain(&arguments).map(String::as_str);
        let run = ["run", "--detach", "--cap-drop=ALL", "--security-opt=no-new-privileges"];
        run_docker(&run.into_iter().chain(args).collect::<Vec<&str>>());
    }

    /// Stops pods concurrently with the Docker command `stop` or `kill`, and deletes them. Their
    /// volumes are kept.
    pub(crate) fn delete_pods(&self, command: &str, pods: &[usize]) {
        let ids: Vec<String> = pods.iter().map(|pod| self.container_name(*pod)).collect();
        let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
        run_docker(&[&[command], &ids[..]].concat());
        run_docker(&[&["rm", "--force"], &ids[..]].concat());
    }

    pub(crate) fn delete_volume(&self, pod: usize) {
        fs::remove_dir_all(self.root.path().join(self.pod_name(pod))).expect("a volume");
    }

    /// Runs one of the manifest's probes and returns the HTTP status, or "000" if there is no
    /// response.
    pub(crate) fn run_probe(&self, pod: usize, probe: &str) -> String {
        let get = &self.container_spec()[probe]["httpGet"];
        let port = manifest_list_items(&self.container_spec()["ports"])
            .find(|port| port["name"] == get["port"]);
        let port = &port.expect("a named port")["containerPort"];
        self.http_status(
            pod,
            as_manifest_str(&get["scheme"]),
            &format!("{port}{}", as_manifest_str(&get["path"])),
        )
    }

    /// Sends an unauthenticated request that uses the Service's host name, and returns the HTTP
    /// status.
    pub(crate) fn http_status(&self, pod: usize, scheme: &str, port_and_path: &str) -> String {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let address = run_docker(&["inspect", "--format", format, &self.container_name(pod)]);
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--max-time", "5", "--noproxy", "*", "--output", "/dev/null"]);
        curl.args(["--write-out", "%{http_code}", "--connect-to", &format!("::{address}:")]);
        curl.arg("--cacert").arg(self.root.path().join("ca.crt"));
        curl.arg(format!("{scheme}://coterie.{NAMESPACE}.svc:{port_and_path}"));
        String::from_utf8_lossy(&curl.output().expect("curl").stdout).into_owned()
    }

    /// Runs `coterie` in a pod, like `kubectl exec`. Returns stdout, or both output streams on
    /// failure.
    pub(crate) fn exec_coterie(&self, pod: usize, command: &str) -> Result<String, String> {
        let id = self.container_name(pod);
        let args = ["exec", &id, BINARY_PATH].into_iter().chain(command.split(' '));
        let output = try_run_docker(&args.collect::<Vec<&str>>());
        let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match output.status.success() {
            true => Ok(to_text(&output.stdout)),
            false => Err(to_text(&output.stdout) + &to_text(&output.stderr)),
        }
    }

    /// Runs the manifest's `preStop` hook in a pod.
    pub(crate) fn run_pre_stop_hook(&self, pod: usize) -> Result<String, String> {
        let command = &self.container_spec()["lifecycle"]["preStop"]["exec"]["command"];
        let args: Vec<&str> = manifest_list_items(command).skip(1).map(as_manifest_str).collect();
        self.exec_coterie(pod, &args.join(" "))
    }

    pub(crate) fn read_pod_log(&self, pod: usize) -> String {
        String::from_utf8_lossy(&try_run_docker(&["logs", &self.container_name(pod)]).stderr)
            .into_owned()
    }

    pub(crate) fn replica_count(&self) -> usize {
        self.stateful_set["spec"]["replicas"].as_u64().expect("a number") as usize
    }
}

impl Drop for EmulatedPods {
    fn drop(&mut self) {
        for pod in 0..self.replica_count() {
            if std::thread::panicking() {
                eprintln!("--- log of {} ---\n{}", self.pod_name(pod), self.read_pod_log(pod));
            }
            try_run_docker(&["rm", "--force", &self.container_name(pod)]);
        }
        try_run_docker(&["network", "rm", &self.project]);
    }
}

/// Renders the chart with its default values.
fn render_chart() -> String {
    let mut helm = Command::new("helm");
    helm.args(["template", "coterie", &format!("{DIRECTORY}/coterie"), "--namespace", NAMESPACE]);
    assert_success_and_get_stdout("helm template", helm.output().expect("helm is installed"))
}

/// Parses a multi-document YAML string.
fn parse_yaml(yaml: &str) -> Vec<Value> {
    let script =
        "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)";
    let mut python = Command::new("python3");
    python.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().expect("python3");
    python.stdin.take().expect("a pipe").write_all(yaml.as_bytes()).expect("python3 reads");
    let json = assert_success_and_get_stdout(
        "python3 with PyYAML",
        python.wait_with_output().expect("a child process"),
    );
    serde_json::from_str(&json).expect("JSON")
}

#[track_caller]
fn as_manifest_str(value: &Value) -> &str {
    value.as_str().expect("a string in the manifest")
}

#[track_caller]
fn manifest_list_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().expect("a list in the manifest").iter()
}
