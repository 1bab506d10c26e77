//! Generates a random sequence of commands from a seed.

use std::collections::BTreeSet;
use std::fmt;

use coterie_core::rng::SplitMix64;

use super::templates::{
    DATA, FILLING, FLUSHING, INTERFERING, PLACEHOLDERS, SESSION, SETUP, STREAM_FILLING, STREAMS,
    SUBSCRIBING,
};

/// The number of steps in a sequence. A step has about four commands.
const STEPS: usize = 100;

/// The number of connections to each server. The last one is used for subscriptions.
pub(super) const CONNECTIONS: usize = 3;

/// The length of `~`. Redis changes the encoding of a collection that has such an element, and a
/// sorted set needs more than one row to order members with such a prefix.
const LONG_RUN_BYTES: usize = 150;

/// The commands that are sent exactly as their templates say. Without their last argument, `SPOP`
/// and `SORT` have unspecified results. `ZRANK` accepts an option that Redis 7.0 does not have.
/// Redis ignores extra arguments of `XPENDING`, and validates subcommands before it queues them.
const NEVER_MUTATED: &[&str] =
    &["memory", "spop", "sort", "xgroup", "xinfo", "xpending", "zrank", "zrevrank"];

/// The commands that Redis 7.0 rejects in scripts. Coterie runs them without blocking, as later
/// versions of Redis do.
const NEVER_SCRIPTED: &[&str] = &["blmove", "blpop", "brpop", "brpoplpush", "bzpopmax", "bzpopmin"];

/// Scripts that run their arguments as a command.
const WRAPPER_SCRIPTS: &[&str] = &[
    "return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "redis.setresp(3) return redis.pcall(unpack(ARGV))",
];

/// A command, which may be wrapped in a script.
#[derive(Clone)]
pub(super) struct Command {
    pub(super) arguments: Vec<Vec<u8>>,
    script: Option<&'static str>,
}

impl Command {
    pub(super) fn new(arguments: &[&[u8]]) -> Command {
        Command { arguments: arguments.iter().map(|word| word.to_vec()).collect(), script: None }
    }

    /// Returns the name in lower case.
    pub(super) fn name(&self) -> String {
        String::from_utf8_lossy(&self.arguments[0]).to_lowercase()
    }

    pub(super) fn has_argument(&self, word: &str) -> bool {
        self.arguments.iter().any(|argument| argument == word.as_bytes())
    }

    fn words(&self) -> Vec<&[u8]> {
        let wrapper = self.script.iter().flat_map(|script| ["EVAL", script, "0"]);
        wrapper.map(str::as_bytes).chain(self.arguments.iter().map(Vec::as_slice)).collect()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let words = self.words();
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        bytes
    }
}

/// Formats the command in the syntax of `redis-cli`.
impl fmt::Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.words().iter().try_for_each(|word| write!(formatter, "\"{}\" ", word.escape_ascii()))
    }
}

/// Commands that are pipelined on one connection.
#[derive(Clone)]
pub(super) struct Step {
    pub(super) connection: usize,
    pub(super) commands: Vec<Command>,
}

fn alternatives(text: &str) -> impl Iterator<Item = &str> {
    text.split(", ")
}

/// Returns the lower-case names of the commands in a template.
fn names_in(template: &str) -> impl Iterator<Item = String> {
    template.split("; ").filter_map(|command| command.split(' ').next()).map(str::to_lowercase)
}

/// Returns the names of all commands that can be generated.
pub(super) fn generated_names() -> BTreeSet<String> {
    let groups = DATA.iter().chain(&[FLUSHING, SESSION, SUBSCRIBING]);
    groups.flat_map(|group| alternatives(group)).flat_map(names_in).collect()
}

/// Converts a word of a template, or an escaped key, to bytes.
pub(super) fn unescape(word: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = if word == "\"\"" { &[] } else { word.as_bytes() };
    while let [first, tail @ ..] = rest {
        rest = tail;
        match (first, tail) {
            (b'~', _) => bytes.extend([b'j'; LONG_RUN_BYTES]),
            (b'\\', [b'x', high, low, tail @ ..]) => {
                let digit = |digit: &u8| char::from(*digit).to_digit(16).expect("a hex digit");
                bytes.push((digit(high) * 16 + digit(low)) as u8);
                rest = tail;
            }
            _ => bytes.push(*first),
        }
    }
    bytes
}

/// A source of random commands.
pub(super) struct Generator {
    rng: SplitMix64,
    /// The data templates that the keyspace under test supports.
    templates: Vec<&'static str>,
    /// Whether most commands are for streams, whose groups need many commands to build up state.
    prefers_streams: bool,
}

impl Generator {
    /// Creates a generator that leaves out the data commands for which `is_supported` is false.
    pub(super) fn new(seed: u64, is_supported: impl Fn(&str) -> bool) -> Generator {
        let templates = DATA.iter().flat_map(|group| alternatives(group));
        let templates =
            templates.filter(|template| names_in(template).all(|name| is_supported(&name)));
        let prefers_streams = seed.is_multiple_of(3) && is_supported("xreadgroup");
        Generator { rng: SplitMix64(seed), templates: templates.collect(), prefers_streams }
    }

    /// Generates single commands and pipelines.
    pub(super) fn plain_sequence(&mut self) -> Vec<Step> {
        let mut steps = vec![Step { connection: 0, commands: self.expand(SETUP) }];
        for _ in 0..STEPS {
            steps.push(Step { connection: self.below(2), commands: self.pipeline() });
        }
        steps
    }

    /// Generates single commands, pipelines, transactions, scripts and subscriptions.
    pub(super) fn mixed_sequence(&mut self) -> Vec<Step> {
        let mut steps = vec![Step { connection: 0, commands: self.expand(SETUP) }];
        for _ in 0..STEPS {
            let mut connection = self.below(2);
            let commands = match self.below(100) {
                0..35 => self.pipeline(),
                35..55 => self.transaction(),
                55..75 => self.scripts(),
                75..80 => {
                    steps.push(Step { connection, commands: self.expand("WATCH key+") });
                    let commands = self.choose_and_expand(INTERFERING);
                    steps.push(Step { connection: self.below(2), commands });
                    self.transaction()
                }
                80..90 => self.choose_and_expand(SESSION),
                90..99 => {
                    connection = CONNECTIONS - 1;
                    self.choose_and_expand(SUBSCRIBING)
                }
                _ => {
                    let mut commands = self.choose_and_expand(FLUSHING);
                    commands.extend(self.expand(&format!("DBSIZE; DEL k:numbers; {SETUP}")));
                    commands
                }
            };
            steps.push(Step { connection, commands });
        }
        steps
    }

    fn pipeline(&mut self) -> Vec<Command> {
        let count = if self.below(2) == 0 { 1 } else { 2 + self.below(12) };
        (0..count).flat_map(|_| self.data_commands()).collect()
    }

    fn transaction(&mut self) -> Vec<Command> {
        let body = if self.below(4) == 0 { self.scripts() } else { self.pipeline() };
        [self.expand("MULTI"), body, self.expand("EXEC")].concat()
    }

    fn scripts(&mut self) -> Vec<Command> {
        let script = Some(WRAPPER_SCRIPTS[self.below(WRAPPER_SCRIPTS.len())]);
        let mut commands = self.pipeline();
        for command in &mut commands {
            let may_block =
                NEVER_SCRIPTED.contains(&command.name().as_str()) || command.has_argument("BLOCK");
            command.script = script.filter(|_| !may_block);
        }
        commands
    }

    fn data_commands(&mut self) -> Vec<Command> {
        let is_for_stream = self.prefers_streams && self.below(4) != 0;
        if self.below(4) == 0 {
            return self.choose_and_expand(if is_for_stream { STREAM_FILLING } else { FILLING });
        }
        let choice = self.below(self.templates.len());
        let template = if is_for_stream { self.choose(STREAMS) } else { self.templates[choice] };
        let mut commands = self.expand(template);
        if let [command] = &mut commands[..]
            && !NEVER_MUTATED.contains(&command.name().as_str())
        {
            self.mutate(&mut command.arguments);
        }
        commands
    }

    /// Sometimes adds, removes or replaces an argument. Keys are not replaced.
    fn mutate(&mut self, arguments: &mut Vec<Vec<u8>>) {
        let position = self.below(arguments.len());
        match self.below(30) {
            0 => arguments.push(b"x".to_vec()),
            1 if arguments.len() > 1 => drop(arguments.pop()),
            2..5 if position > 0 && !arguments[position].starts_with(b"k:") => {
                arguments[position] = b"x".to_vec();
            }
            5 => arguments[0].make_ascii_lowercase(),
            _ => {}
        }
    }

    fn choose_and_expand(&mut self, templates: &str) -> Vec<Command> {
        let template = self.choose(templates);
        self.expand(template)
    }

    fn expand(&mut self, template: &str) -> Vec<Command> {
        let commands = template.split("; ").map(|words| {
            let mut arguments = Vec::new();
            self.expand_words(words, &mut arguments);
            Command { arguments, script: None }
        });
        commands.collect()
    }

    fn expand_words(&mut self, words: &str, arguments: &mut Vec<Vec<u8>>) {
        for word in words.split(' ') {
            let (word, count) = match word.split_at(word.len() - 1) {
                (stem, "?") if !stem.is_empty() => (stem, self.below(2)),
                (stem, "+") if !stem.is_empty() => (stem, 1 + self.below(3)),
                _ => (word, 1),
            };
            for _ in 0..count {
                match PLACEHOLDERS.iter().find(|(name, _)| *name == word) {
                    Some((_, choices)) => {
                        let choice = self.choose(choices);
                        self.expand_words(choice, arguments);
                    }
                    None => arguments.push(unescape(word)),
                }
            }
        }
    }

    fn choose<'a>(&mut self, choices: &'a str) -> &'a str {
        let choices: Vec<&str> = alternatives(choices).collect();
        choices[self.below(choices.len())]
    }

    fn below(&mut self, bound: usize) -> usize {
        self.rng.random_below(bound as u64) as usize
    }
}
