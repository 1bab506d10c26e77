//! `coterie man`: generates a manual page for each command from its `--help`.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::cli::failure::{ActionContext, Result};

/// Writes `coterie.1`, and a page such as `coterie-backup-create.1` for each subcommand.
pub(super) fn write_pages(cli: Command, directory: &Path) -> Result<()> {
    let mut cli = cli.disable_help_subcommand(true);
    // This gives each subcommand its full name and the global options.
    cli.build();
    let action = format!("write manual pages to {}", directory.display());
    fs::create_dir_all(directory).and_then(|()| write_page_tree(&cli, directory)).or_cannot(action)
}

fn write_page_tree(command: &Command, directory: &Path) -> io::Result<()> {
    let man = Man::new(command.clone())
        .source(concat!("coterie ", env!("CARGO_PKG_VERSION")))
        .manual("Coterie Manual");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    if let Some(text) = command.get_after_help() {
        render_preformatted_section(&text.to_string(), &mut page)?;
    }
    fs::write(directory.join(man.get_filename()), page)?;
    command
        .get_subcommands()
        .filter(|child| !child.is_hide_set())
        .try_for_each(|child| write_page_tree(child, directory))
}

/// Renders the examples or exit codes that follow a command's help. The first line of `text` is the
/// heading. `clap_mangen` would join the other lines into one paragraph.
fn render_preformatted_section(text: &str, page: &mut dyn Write) -> io::Result<()> {
    let mut lines = text.lines();
    let heading = lines.next().unwrap_or_default().trim_end_matches(':').to_uppercase();
    let mut roff = Roff::new();
    roff.control("SH", [heading.as_str()]).control("nf", []);
    for line in lines {
        roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
    }
    roff.control("fi", []).to_writer(page)
}
