//! The reasons why a command line is rejected or a step fails.

use std::process::ExitStatus;
use std::{fmt, io};

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

const LIST_HINT: &str = "see `cargo xtask ci --list` and `cargo xtask extended --list`";

#[derive(Debug)]
pub(crate) enum Error {
    UnknownArgument(String),
    MissingValue { option: String },
    InvalidSeed(String),
    OutOfRange { option: &'static str, value: String, max: u64 },
    UnknownStep(String),
    NothingSelected,
    CannotStart { command: String, source: io::Error },
    CommandFailed { command: String, status: ExitStatus },
    NoTestRan { command: String },
    NoPlantedBugCaught,
    SoakNeedsRoot,
    ChaosNeedsDocker,
    ForbiddenDependency { package: &'static str, dependency: &'static str },
    TestFeatureInRelease { package: String, feature: String },
    Io(io::Error),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::UnknownArgument(argument) => {
                write!(f, "unknown argument {argument:?}; see `cargo xtask --help`")
            }
            Error::MissingValue { option } => write!(f, "{option} requires a value"),
            Error::InvalidSeed(seed) => write!(f, "--seed must be a whole number, not {seed:?}"),
            Error::OutOfRange { option, value, max } => {
                write!(f, "{option} must be a number from 1 to {max}, not {value:?}")
            }
            Error::UnknownStep(name) => {
                write!(f, "no step or group is named {name:?}; {LIST_HINT}")
            }
            Error::NothingSelected => write!(f, "no step is selected; {LIST_HINT}"),
            Error::CannotStart { command, source } => write!(f, "cannot run `{command}`: {source}"),
            Error::CommandFailed { command, status } => write!(f, "`{command}` failed ({status})"),
            Error::NoTestRan { command } => {
                write!(f, "`{command}` ran no test; update the filter in src/xtask/steps.rs")
            }
            Error::NoPlantedBugCaught => write!(f, "the tests reported no planted bug as caught"),
            Error::SoakNeedsRoot => {
                write!(f, "the soak test creates network namespaces; run it as root")
            }
            Error::ChaosNeedsDocker => write!(
                f,
                "the chaos test needs Docker and Compose; install both, and check that `docker ps` works"
            ),
            Error::ForbiddenDependency { package, dependency } => write!(
                f,
                "{package} must not depend on {dependency}; see `cargo tree -p {package} -e normal \
                 -i {dependency}`"
            ),
            Error::TestFeatureInRelease { package, feature } => write!(
                f,
                "a release build would enable the feature `{feature}` of {package}; enable it only \
                 in [dev-dependencies]"
            ),
            Error::Io(source) => source.fmt(f),
        }
    }
}

impl std::error::Error for Error {}

impl From<io::Error> for Error {
    fn from(source: io::Error) -> Self {
        Error::Io(source)
    }
}
