//! `coterie serve`: one node, from its configuration to a clean end.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use tokio::net::TcpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::api::server;
use crate::cli::failure::{Exit, Failure, Result};
use crate::cli::login::welcome;
use crate::cli::signal::StopSignals;
use crate::cli::{logging, output, runtime};
use crate::config::Config;
use crate::config::load::{Given, Loaded, Source, load};
use crate::config::running::{RunningSettings, SetLogLevel};
use crate::config::settings::{self, Setting};
use crate::node::launch::launch;
use crate::node::service::Node;
use crate::telemetry::process::resident_bytes;

/// How long a node that is drained may take to stop; the data is safe without it, so it need not be
/// waited for.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);
/// Clients that may wait for being accepted.
const BACKLOG: u32 = 1024;
/// How long blocked threads may hold up the end of the process.
const THREADS_TIME_MAX: Duration = Duration::from_secs(1);
/// How often a node that is starting is asked whether it serves.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often the process looks at how much memory it uses.
const TRIM_INTERVAL: Duration = Duration::from_millis(250);

/// The allocator gets one heap for each so many bytes of the node's memory.
const BYTES_PER_HEAP: u64 = 128 << 20;

/// Runs a node until it is asked to stop.
pub(crate) fn run(args: &ServeArgs) -> Result<()> {
    let mut loaded = args.load()?;
    let set_log_level = logging::start(&loaded.log)?;
    logging::note_rust_log(&mut loaded);
    loaded.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    loaded.config.memory.into_iter().for_each(bound_heaps);
    let runtime = runtime(loaded.worker_threads)?;
    let ended = runtime.block_on(serve(loaded, set_log_level));
    runtime.shutdown_timeout(THREADS_TIME_MAX);
    ended
}

async fn serve(loaded: Loaded, set_log_level: SetLogLevel) -> Result<()> {
    let config = loaded.config.clone();
    let mut signals = StopSignals::new()?;
    let _until_it_ends = config.memory.map(|max| tokio::spawn(give_memory_back(max)));
    let socket = bind(config.listen)?;
    let address = config.listen;
    let addresses = addresses(&config);
    let name = config.name.clone();
    let node = tokio::select! { biased;
        // Recovery can be abandoned at any moment, as at a power cut.
        _ = signals.recv() => return Ok(()),
        node = launch(config) => node.map_err(|error| Failure::failed(error.to_string()))?,
    };
    node.settings.get_or_init(|| RunningSettings::new(loaded, &node.config, set_log_level));
    let listener = socket.listen(BACKLOG).map_err(cannot_listen(address))?;
    let (stop, stopped) = oneshot::channel::<()>();
    let until = async { stopped.await.unwrap_or(()) };
    let mut server = tokio::spawn(server::serve(listener, Arc::clone(&node), until));
    say(format!("{name} listens to {addresses}"));
    tokio::select! { biased;
        signal = signals.recv() => tracing::info!(signal, "stopping"),
        ended = &mut server => return Err(unexpected_end(ended)),
        never = announce(&name, &node) => match never {},
    }
    tokio::select! { biased;
        signal = signals.recv() => tracing::warn!(signal, "stopping before it is drained"),
        _ = node.drain() => {}
    }
    stop.send(()).unwrap_or(());
    stop_within_bounds(&mut signals, &node, server).await
}

/// Has the allocator keep no more heaps than the node's memory affords. glibc would keep eight for
/// each core, and the free memory of one is of no use to the others.
#[allow(unsafe_code, reason = "the allocator is set through C")]
fn bound_heaps(bytes_max: u64) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let _heaps = i32::try_from((bytes_max / BYTES_PER_HEAP).min(8 * cores)).unwrap_or(i32::MAX);
    // SAFETY: the call takes two numbers, and no other thread allocates yet.
    #[cfg(target_env = "gnu")]
    let _or_it_keeps_its_own = unsafe { libc::mallopt(libc::M_ARENA_MAX, _heaps) };
}

/// Has the allocator give its free memory back while the process uses more than half of its limit.
/// Each of its heaps would stay as large as it ever was.
#[allow(unsafe_code, reason = "the allocator is asked through C")]
async fn give_memory_back(bytes_max: u64) {
    let mut after_last = 0;
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        // Giving back costs page faults later, so it waits until there may be something to gain.
        let used = resident_bytes().unwrap_or(0);
        let gain = bytes_max / 16;
        if used > (bytes_max / 2).max(after_last + gain).min(bytes_max - gain) {
            // SAFETY: the call takes a number, and touches only memory that is free.
            #[cfg(target_env = "gnu")]
            let _ended = tokio::task::spawn_blocking(|| unsafe { libc::malloc_trim(0) }).await;
            after_last = resident_bytes().unwrap_or(0);
        }
        after_last = after_last.min(used);
    }
}

/// Takes the address for clients. Until the node listens there, connections are refused, so that
/// clients go on at other nodes while this one recovers.
fn bind(address: SocketAddr) -> Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let bound = socket.and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(socket)
    });
    bound.map_err(cannot_listen(address))
}

fn cannot_listen(address: SocketAddr) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let advice = match error.kind() {
            io::ErrorKind::AddrInUse => "; stop what listens there, or give another --listen",
            io::ErrorKind::AddrNotAvailable => "; --listen needs an address of this machine",
            io::ErrorKind::PermissionDenied => "; give --listen a port above 1023",
            _ => "",
        };
        Failure::failed(format!("cannot listen to clients on {address}: {error}{advice}"))
    }
}

fn addresses(config: &Config) -> String {
    let known = |address: Option<SocketAddr>| {
        address.map_or_else(String::new, |address| format!(", known as {address}"))
    };
    let clients = known(config.advertise);
    let peers = known(config.peer_advertise);
    format!(
        "clients on {} (gRPC and HTTP{clients}), to peers on {} (TCP and UDP{peers})",
        config.listen, config.peer_listen
    )
}

/// Says once that the node serves.
async fn announce(name: &str, node: &Node) -> Infallible {
    while !node.serving().ready {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
    say(format!("{name} serves"));
    welcome(node).await;
    pending().await
}

fn say(line: String) {
    output::tell(io::stdout(), (line + "\n").as_bytes());
}

fn unexpected_end(ended: Result<io::Result<()>, tokio::task::JoinError>) -> Failure {
    let error = ended.map_err(io::Error::from).flatten().err();
    let cause = error.map_or("its listener ended".to_owned(), |error| error.to_string());
    Failure::failed(format!("the node no longer serves clients: {cause}"))
}

/// Answers what has begun, makes everything durable, and ends; another signal ends at once.
async fn stop_within_bounds(
    signals: &mut StopSignals,
    node: &Node,
    server: JoinHandle<io::Result<()>>,
) -> Result<()> {
    let stop = async {
        let served = server.await;
        node.stop().await;
        served
    };
    tokio::select! { biased;
        signal = signals.recv() => {
            tracing::warn!(signal, "ending at once");
            Err(Failure::new(Exit::Failed, "ended by another signal while stopping"))
        }
        stopped = tokio::time::timeout(STOP_TIME_MAX, stop) => match stopped {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(ended) => Err(unexpected_end(ended)),
            Err(_) => Err(Failure::failed(format!("did not stop within {STOP_TIME_MAX:?}"))),
        }
    }
}

const CONFIG: &str = "config";

/// Settings of a node from flags and environment.
#[derive(Clone, Debug)]
pub(crate) struct ServeArgs {
    file: Option<PathBuf>,
    given: Vec<Given>,
}

impl ServeArgs {
    /// Those of a command line, which begins with `serve`, in an environment without these
    /// variables. Ends the process, as clap does, where the line has a flag that does not exist.
    pub(crate) fn of(line: &[String], without: &[&str]) -> ServeArgs {
        let matches = Self::augment_args(Command::new("serve")).try_get_matches_from(line);
        let args = matches.and_then(|matches| ServeArgs::from_arg_matches(&matches));
        let ServeArgs { file, mut given } = args.unwrap_or_else(|error| error.exit());
        given.retain(|given| !without.iter().any(|name| *name == given.origin));
        ServeArgs { file, given }
    }

    /// The configuration that they make, together with the file if they name one.
    pub(crate) fn load(&self) -> Result<Loaded> {
        load(self.file.as_deref(), &self.given).map_err(Failure::usage)
    }
}

impl Args for ServeArgs {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new(CONFIG)
            .long(CONFIG)
            .env("COTERIE_CONFIG")
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .help("A TOML file with settings; flags and environment win over it");
        let args = std::iter::once(file).chain(settings::all().map(arg));
        command.args(args)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn arg(setting: &'static Setting) -> Arg {
    let default = setting.default_text();
    let help = match default.as_str() {
        "" => setting.help.to_owned(),
        default => format!("{} [default: {default}]", setting.help),
    };
    // It is asked for once, when the grammar is made, which keeps its names for ever.
    let variable: &'static str = setting.variable().leak();
    let arg = Arg::new(setting.name)
        .long(setting.name)
        .env(variable)
        .value_name(setting.placeholder)
        .help_heading(if setting.section.is_empty() { "node" } else { setting.section })
        .hide_env_values(true)
        .help(help);
    if setting.is_switch() {
        return arg.num_args(0..=1).require_equals(true).default_missing_value("true");
    }
    if setting.is_list() { arg.action(ArgAction::Append) } else { arg }
}

impl FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = settings::all().filter_map(|setting| given(setting, matches)).collect();
        Ok(ServeArgs { file: matches.get_one::<PathBuf>(CONFIG).cloned(), given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ServeArgs::from_arg_matches(matches)?;
        Ok(())
    }
}

fn given(setting: &'static Setting, matches: &ArgMatches) -> Option<Given> {
    if setting.name == "otlp-endpoint" && !matches.contains_id(setting.name) {
        let origin = "OTEL_EXPORTER_OTLP_ENDPOINT".to_owned();
        let value = std::env::var(&origin).ok()?;
        return Some(Given { setting, value, source: Source::Environment, origin });
    }
    let values: Vec<String> = matches.get_many::<String>(setting.name)?.cloned().collect();
    let (source, origin) = match matches.value_source(setting.name)? {
        ValueSource::EnvVariable => (Source::Environment, setting.variable()),
        _ => (Source::Flag, format!("--{}", setting.name)),
    };
    Some(Given { setting, value: values.join(","), source, origin })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Loaded> {
        let words = std::iter::once("serve").chain(line.split_whitespace());
        ServeArgs::of(&words.map(str::to_owned).collect::<Vec<String>>(), &[]).load()
    }

    #[test]
    fn flags_reach_the_configuration() {
        let line = "--name a --listen 127.0.0.1:1 --peer-listen 127.0.0.1:2 --seeds b:1,c:2 \
                    --seeds d:3 --zone z --capacity 2 --sloppy --value-bytes-max 2MiB \
                    --hint-window 1h --read-quorum 1";
        let config = parse(line).expect("loads").config;
        assert_eq!((config.name.as_str(), config.zone.as_str()), ("a", "z"));
        assert_eq!((config.listen.port(), config.peer_listen.port()), (1, 2));
        assert_eq!(config.seeds, ["b:1", "c:2", "d:3"]);
        assert!(config.sloppy);
        assert_eq!(config.limits.value_bytes_max, 2 << 20);
        assert_eq!(config.hints.window.as_secs(), 3600);
        assert_eq!(config.replication.map(|r| r.read_quorum), Some(1));
    }

    #[test]
    fn settings_follow_the_memory_unless_they_are_given() {
        let loaded = parse("--memory 512MiB --engine-cache-bytes 1GiB").expect("loads");
        let storage = loaded.config.storage;
        assert_eq!((storage.memtable_bytes_max, storage.engine_cache_bytes), (16 << 20, 1 << 30));
        assert!(loaded.warnings[0].ends_with("but memory is 512MiB"), "{:?}", loaded.warnings);
    }

    #[test]
    fn more_memory_than_the_machine_has_is_warned_of() {
        let warnings = parse("--memory 100TiB").expect("loads").warnings;
        assert!(warnings[0].contains("but this process can have"), "{warnings:?}");
        assert_eq!(parse("--memory 256MiB").expect("loads").warnings, [""; 0]);
    }

    #[test]
    fn a_bad_flag_is_named_in_one_line() {
        let error = parse("--vnodes many").err().map(|error| error.to_string());
        let error = error.expect("an error");
        assert!(error.starts_with("--vnodes is \"many\": give a whole number"), "{error}");
    }

    #[test]
    fn a_switch_can_be_turned_off() {
        assert!(!parse("--sloppy=false").expect("loads").config.sloppy);
    }
}
