//! `millpond certs`: an authority of a cluster's own, and certificates for its nodes and for clients.

mod authorities;
mod cluster;
mod folder;
mod issue;
mod list;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond::access::Role;
use millpond::config::{ClusterFile, ClusterSettings};

use super::admin::table;
use folder::{Folder, Written};
use issue::Whose;

/// The file that all nodes have a copy of.
const CLUSTER_FILE: &str = "cluster.toml";

/// Make, renew and revoke the certificates of a cluster: its authority, nodes and clients
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"From an empty folder to three nodes that speak TLS:
  millpond certs create
  millpond serve --config node-1.toml              and likewise node-2.toml and node-3.toml

Then, in the same folder:
  export MILLPOND_URL=https://127.0.0.1:3101 MILLPOND_AUTHORITY=tls/authority.pem
  export MILLPOND_CERTIFICATE=tls/admin.pem MILLPOND_KEY=tls/admin.key
  millpond status
  millpond token create shipper --role write

Exit codes: 0 done, 1 not done."#)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Create(Create),
    Client(Client),
    Renew(Renew),
    Revoke(Revoke),
    Rotate(Rotate),
    Retire(Retire),
    List(List),
}

#[derive(ClapArgs, Debug)]
struct Place {
    /// The cluster file; certificates go to the folder `tls` beside it
    #[arg(long, value_name = "FILE", default_value = CLUSTER_FILE)]
    cluster: PathBuf,
}

/// Make an authority, a certificate for each node of the cluster file, and one for an admin
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond certs create                                    three nodes on this machine
  millpond certs create --hosts a.example,b.example,c.example
  millpond certs create --cluster /etc/millpond/cluster.toml

Where there is no cluster file, one is written, and a file for each node. What is there already stays as it is: run it again after
a node was added to the cluster file. `authority.key` makes certificates for anybody: keep it away from the nodes."#)]
struct Create {
    #[command(flatten)]
    place: Place,
    /// Name of a cluster that is written anew
    #[arg(long, value_name = "NAME", default_value = "logs")]
    name: String,
    /// Machines of its nodes, one each
    #[arg(long, value_name = "HOST,HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    #[command(flatten)]
    life: Life,
}

#[derive(ClapArgs, Clone, Copy, Debug)]
struct Life {
    /// How many days certificates are good for
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    days: u32,
}

/// Make a certificate for clients of a role
#[derive(ClapArgs, Debug)]
#[command(
    after_help = "Example:\n  millpond certs client read\n\nWho shows it has that role, in all tenants. For less give out a token."
)]
struct Client {
    /// What they may do
    #[arg(value_name = "ROLE", value_parser = Role::ALL.map(Role::as_str))]
    role: String,
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    life: Life,
}

/// Make new certificates in the place of all that the authority has made
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond certs renew && scp tls/node-1.* a.example:/etc/millpond/tls/

Nodes read them within seconds, and need no restart. A revoked certificate is not renewed. The earlier certificates stay valid until
they expire, and are kept in tls/replaced so that they can be revoked."#)]
struct Renew {
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    life: Life,
}

/// Revoke certificates: nodes refuse them, and close their connections
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond certs revoke tls/write.pem && scp tls/authority.pem a.example:/etc/millpond/tls/

It adds a revocation list (CRL) to tls/authority.pem. Copy that file to every node: each reads it within seconds. For a certificate of
another authority, append that authority's CRL to the file instead."#)]
struct Revoke {
    /// The certificates, in PEM
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    place: Place,
}

/// Begin to replace the authority: add a new one, which signs from now on
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"The steps of a rotation:
  millpond certs rotate      then copy tls/authority.pem to every node and client
  millpond certs renew       then copy the new certificates and keys
  millpond certs retire      then copy tls/authority.pem again

Both authorities are trusted until the last step."#)]
struct Rotate {
    #[command(flatten)]
    place: Place,
}

/// Finish a rotation: remove the former authority
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond certs retire && scp tls/authority.pem a.example:/etc/millpond/tls/

Nodes then refuse every certificate of the former authority, and close the connections that use one. Authorities that you added to
tls/authority.pem yourself stay."#)]
struct Retire {
    #[command(flatten)]
    place: Place,
}

/// Show the certificates in the directory: whose they are, when they expire, and which are revoked
#[derive(ClapArgs, Debug)]
#[command(visible_alias = "ls", after_help = "Example:\n  millpond certs list")]
struct List {
    #[command(flatten)]
    place: Place,
}

impl Place {
    fn folder(&self) -> PathBuf {
        self.cluster.parent().unwrap_or(Path::new("")).to_owned()
    }

    fn read(&self) -> Result<ClusterSettings> {
        let name = self.cluster.display().to_string();
        let text = std::fs::read_to_string(&self.cluster).with_context(|| format!("cannot read {name}"))?;
        Ok(ClusterFile::parse(&text, &name)?.resolve(&name)?)
    }

    /// The folder of certificates, with an authority in it.
    fn opened(&self) -> Result<Folder> {
        let folder = Folder::new(&self.folder());
        ensure!(folder.has_authority(), "there is no authority in {folder}: run `millpond certs create` first");
        Ok(folder)
    }
}

pub(crate) fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::Create(args) => create(&args)?,
        Command::Client(args) => client(&args)?,
        Command::Renew(args) => renew(&args)?,
        Command::Revoke(args) => told(&[args.place.opened()?.revoke(&args.files)?])?,
        Command::Rotate(args) => rotate(&args)?,
        Command::Retire(args) => retire(&args)?,
        Command::List(args) => table(&list::rows(&args.place.opened()?)?).iter().try_for_each(|line| say!("{line}"))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn told(written: &[Written]) -> Result<()> {
    written.iter().try_for_each(|Written { file, what }| say!("{}  {what}", file.display()))?;
    Ok(())
}

fn create(args: &Create) -> Result<()> {
    let mut written = Vec::new();
    if !args.place.cluster.exists() {
        written.extend(cluster::write(&args.place, &args.name, &args.hosts)?);
    } else if !args.hosts.is_empty() {
        bail!("{} is there already: it says which nodes there are, not --hosts", args.place.cluster.display());
    }
    let settings = args.place.read()?;
    let (folder, days) = (Folder::new(&args.place.folder()), args.life.days);
    if !folder.has_authority() {
        written.push(folder.found(settings.name.as_str())?);
    }
    let nodes = settings.nodes.iter().map(|node| Whose::node(&settings, node));
    for whose in nodes.chain([Whose::client(settings.name.as_str(), "admin")]) {
        if !folder.has(&whose)? {
            written.push(folder.issue(&whose, days)?);
        }
    }
    if written.is_empty() {
        return Ok(say!(
            "every node of {} has its certificate; `millpond certs renew` makes new ones",
            args.place.cluster.display()
        )?);
    }
    told(&written)?;
    for node in &settings.nodes {
        let file = args.place.folder().join(cluster::node_file(node.id));
        if !std::fs::read_to_string(&file).is_ok_and(|text| text.contains("[tls]")) {
            say!(
                "\nAdd this to the file of {}, with paths relative to it:\n{}",
                node.name,
                cluster::tls_table(node.id, "both")
            )?;
        }
    }
    Ok(())
}

fn client(args: &Client) -> Result<()> {
    let settings = args.place.read()?;
    let whose = Whose::client(settings.name.as_str(), &args.role);
    told(&[args.place.opened()?.issue(&whose, args.life.days)?])
}

/// The nodes and roles that have a certificate which is not revoked.
fn holders(settings: &ClusterSettings, folder: &Folder) -> Result<Vec<Whose>> {
    let nodes = settings.nodes.iter().map(|node| Whose::node(settings, node));
    let clients = Role::ALL.map(|role| Whose::client(settings.name.as_str(), role.as_str()));
    let has = |whose: Whose| folder.has(&whose).map(|has| has.then_some(whose)).transpose();
    nodes.chain(clients).filter_map(has).collect()
}

fn renew(args: &Renew) -> Result<()> {
    let (settings, folder) = (args.place.read()?, args.place.opened()?);
    let holders = holders(&settings, &folder)?;
    let written = holders.iter().map(|whose| folder.issue(whose, args.life.days)).collect::<Result<Vec<_>>>()?;
    ensure!(!written.is_empty(), "there are no certificates in {folder}: run `millpond certs create`");
    told(&written)
}

fn rotate(args: &Rotate) -> Result<()> {
    told(&args.place.opened()?.rotate(args.place.read()?.name.as_str())?)?;
    Ok(say!("\nCopy authority.pem to every node and client, then run `millpond certs renew`.")?)
}

fn retire(args: &Retire) -> Result<()> {
    let (settings, folder) = (args.place.read()?, args.place.opened()?);
    told(&[folder.retire(&holders(&settings, &folder)?)?])
}
