//! `millpond certs`: manages a cluster's private CA and the certificates of its nodes and clients.

mod authorities;
mod bootstrap;
mod cluster;
mod dir;
mod issue;
mod kubernetes;
mod list;

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_core::access::Role;
use millpond_core::config::{ClusterConfigFile, ClusterSettings, Host};

use crate::files::read_text;
use dir::{CertDir, WrittenFile};
use issue::CertSubject;

/// The configuration file shared by all nodes.
const CLUSTER_FILE: &str = "cluster.toml";

/// Create, renew and revoke the cluster's CA, node and client certificates
#[derive(Subcommand, Debug)]
#[command(after_help = r#"To start three nodes with TLS from an empty directory:
  millpond certs create
  millpond serve --config node-1.toml     repeat for node-2.toml and node-3.toml

Then, in the same directory:
  export MILLPOND_URL=https://127.0.0.1:3101 MILLPOND_AUTHORITY=tls/authority.pem
  export MILLPOND_CERTIFICATE=tls/admin.pem MILLPOND_KEY=tls/admin.key
  millpond status
  millpond token create shipper --role write

Exit codes: 0 success, 1 failure."#)]
pub(crate) enum Command {
    Create(CreateCertsArgs),
    Client(ClientCertArgs),
    Renew(RenewArgs),
    Revoke(RevokeCertsArgs),
    /// Start a CA rotation: add a new CA, which signs all new certificates
    #[command(after_help = r#"Steps to rotate the CA:
  millpond certs rotate      then copy tls/authority.pem to every node and client
  millpond certs renew       then distribute the new certificates and keys
  millpond certs retire      then copy tls/authority.pem again

Both CAs are trusted until the last step."#)]
    Rotate(ClusterFileArgs),
    /// Finish a CA rotation: remove the old CA
    #[command(after_help = r#"Example:
  millpond certs retire && scp tls/authority.pem a.example:/etc/millpond/tls/

Nodes then reject all certificates from the old CA and close the connections that use them. CAs that you added to
tls/authority.pem yourself are kept."#)]
    Retire(ClusterFileArgs),
    /// List the certificates with their holders, expiry dates and revocation status
    #[command(visible_alias = "ls", after_help = "Example:\n  millpond certs list")]
    List(ClusterFileArgs),
    Bootstrap(bootstrap::Args),
}

#[derive(ClapArgs, Debug)]
pub(crate) struct ClusterFileArgs {
    /// Cluster file; certificates are kept in the `tls` directory next to it
    #[arg(long, value_name = "FILE", default_value = CLUSTER_FILE)]
    cluster: PathBuf,
}

/// Create a CA, a certificate for each node in the cluster file, and an admin certificate
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond certs create                   three nodes on this host
  millpond certs create --hosts a.example,b.example,c.example
  millpond certs create --cluster /etc/millpond/cluster.toml
  millpond certs create --extra-names logs.example.com,192.0.2.10

If the cluster file does not exist, it is created along with a file for each node. Existing files are kept, so run the command
again after adding a node to the cluster file.

A new extra name reissues the nodes' certificates. The names are kept in tls/extra-names.txt; to drop one, delete its line and run
`millpond certs renew`.

Anyone with `authority.key` can issue certificates for any node or role. Do not copy it to the nodes."#)]
pub(crate) struct CreateCertsArgs {
    #[command(flatten)]
    cluster_file: ClusterFileArgs,
    /// Cluster name, if a new cluster file is written
    #[arg(long, value_name = "NAME", default_value = "logs")]
    name: String,
    /// Hosts of a new cluster, one per node
    #[arg(long, value_name = "HOST,HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Further names or IP addresses for every node's certificate, such as a load balancer's
    #[arg(long, value_name = "NAME,NAME,...", value_delimiter = ',', value_parser = issue::parse_name)]
    extra_names: Vec<Host>,
    #[command(flatten)]
    validity: ValidityArgs,
}

#[derive(ClapArgs, Clone, Copy, Debug)]
struct ValidityArgs {
    /// Validity period of the certificates, in days
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    days: u32,
}

/// Create a client certificate for a role
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond certs client read

The certificate grants the role for all tenants. For narrower access, create a token instead."#)]
pub(crate) struct ClientCertArgs {
    /// Role that the certificate grants
    #[arg(value_name = "ROLE", value_parser = Role::ALL.map(Role::as_str))]
    role: String,
    #[command(flatten)]
    cluster_file: ClusterFileArgs,
    #[command(flatten)]
    validity: ValidityArgs,
}

/// Reissue all node and client certificates
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond certs renew && scp tls/node-1.* a.example:/etc/millpond/tls/

Nodes load the new certificates within seconds, without a restart. Revoked certificates are not renewed. The old certificates
stay valid until they expire, and are kept in tls/replaced so that you can revoke them."#)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    cluster_file: ClusterFileArgs,
    #[command(flatten)]
    validity: ValidityArgs,
}

/// Revoke certificates, so that nodes reject them and close their connections
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond certs revoke tls/write.pem && scp tls/authority.pem a.example:/etc/millpond/tls/

Adds a certificate revocation list (CRL) to tls/authority.pem. Copy that file to every node; they load it within seconds. To
revoke a certificate from another CA, append that CA's CRL to the file instead."#)]
pub(crate) struct RevokeCertsArgs {
    /// Certificate files to revoke, in PEM format
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    cluster_file: ClusterFileArgs,
}

impl ClusterFileArgs {
    fn dir(&self) -> PathBuf {
        self.cluster.parent().unwrap_or(Path::new("")).to_owned()
    }

    fn read(&self) -> Result<ClusterSettings> {
        let name = self.cluster.display().to_string();
        let text = read_text(&self.cluster)?;
        Ok(ClusterConfigFile::parse(&text, &name)?.resolve(&name)?)
    }

    /// Returns the certificate directory. Fails if it has no CA.
    fn open_cert_dir(&self) -> Result<CertDir> {
        let dir = CertDir::new(&self.dir());
        ensure!(dir.has_authority(), "no CA found in {dir}: run `millpond certs create` first");
        Ok(dir)
    }
}

pub(crate) async fn run(command: Command) -> Result<()> {
    match command {
        Command::Create(args) => create(&args),
        Command::Client(args) => client(&args),
        Command::Renew(args) => renew(&args),
        Command::Revoke(args) => print_written(&[args.cluster_file.open_cert_dir()?.revoke(&args.files)?]),
        Command::Rotate(args) => rotate(&args),
        Command::Retire(args) => retire(&args),
        Command::Bootstrap(args) => bootstrap::run(&args).await,
        Command::List(args) => Ok(list::table(&args.open_cert_dir()?)?.print()?),
    }
}

fn print_written(written: &[WrittenFile]) -> Result<()> {
    written.iter().try_for_each(|WrittenFile { file, what }| say!("{}  {what}", file.display()))?;
    Ok(())
}

fn create(args: &CreateCertsArgs) -> Result<()> {
    let mut written = Vec::new();
    let is_new = !args.cluster_file.cluster.exists();
    if is_new {
        written.extend(cluster::write(&args.cluster_file, &args.name, &args.hosts, &args.extra_names)?);
    } else if !args.hosts.is_empty() {
        bail!("{} already exists and defines the nodes: omit --hosts", args.cluster_file.cluster.display());
    }
    let settings = args.cluster_file.read()?;
    let (dir, days) = (CertDir::new(&args.cluster_file.dir()), args.validity.days);
    if !dir.has_authority() {
        written.push(dir.create_authority(settings.name.as_str())?);
    }
    let known = dir.extra_names()?;
    let added = args.extra_names.iter().filter(|name| !known.contains(name));
    let extra: Vec<Host> = known.iter().chain(added).cloned().collect();
    let has_new_names = extra != known;
    let nodes = settings.nodes.iter().map(|node| (CertSubject::node(&settings, node, &extra), has_new_names));
    for (subject, is_outdated) in nodes.chain([(CertSubject::client(settings.name.as_str(), "admin"), false)]) {
        if is_outdated || !dir.has(&subject)? {
            written.push(dir.issue(&subject, days)?);
        }
    }
    // Last, so that repeating an interrupted command reissues the remaining certificates.
    if has_new_names {
        written.push(dir.set_extra_names(&extra)?);
    }
    if written.is_empty() {
        return Ok(say!(
            "every node in {} already has a certificate; to reissue them, run `millpond certs renew`",
            args.cluster_file.cluster.display()
        )?);
    }
    print_written(&written)?;
    if has_new_names && !is_new {
        say!(
            "\nNodes respond only to names that they know. Add these to each node file:\n{}",
            cluster::hosts_setting(&extra)
        )?;
    }
    for node in &settings.nodes {
        let file = args.cluster_file.dir().join(cluster::node_file(node.id));
        if !std::fs::read_to_string(&file).is_ok_and(|text| text.contains("[tls]")) {
            say!(
                "\nAdd this to the node file of {}. Paths are relative to that file:\n{}",
                node.name,
                cluster::tls_table(node.id, "both")
            )?;
        }
    }
    Ok(())
}

fn client(args: &ClientCertArgs) -> Result<()> {
    let settings = args.cluster_file.read()?;
    let subject = CertSubject::client(settings.name.as_str(), &args.role);
    print_written(&[args.cluster_file.open_cert_dir()?.issue(&subject, args.validity.days)?])
}

/// Returns the nodes and roles that have an unrevoked certificate.
fn holders(settings: &ClusterSettings, dir: &CertDir) -> Result<Vec<CertSubject>> {
    let extra = dir.extra_names()?;
    let nodes = settings.nodes.iter().map(|node| CertSubject::node(settings, node, &extra));
    let clients = Role::ALL.map(|role| CertSubject::client(settings.name.as_str(), role.as_str()));
    let has = |subject: CertSubject| dir.has(&subject).map(|has| has.then_some(subject)).transpose();
    nodes.chain(clients).filter_map(has).collect()
}

fn renew(args: &RenewArgs) -> Result<()> {
    let (settings, dir) = (args.cluster_file.read()?, args.cluster_file.open_cert_dir()?);
    let holders = holders(&settings, &dir)?;
    let written = holders.iter().map(|subject| dir.issue(subject, args.validity.days)).collect::<Result<Vec<_>>>()?;
    ensure!(!written.is_empty(), "no certificates found in {dir}: run `millpond certs create`");
    print_written(&written)
}

fn rotate(cluster_file: &ClusterFileArgs) -> Result<()> {
    print_written(&cluster_file.open_cert_dir()?.rotate(cluster_file.read()?.name.as_str())?)?;
    Ok(say!("\nCopy authority.pem to every node and client, then run `millpond certs renew`.")?)
}

fn retire(cluster_file: &ClusterFileArgs) -> Result<()> {
    let (settings, dir) = (cluster_file.read()?, cluster_file.open_cert_dir()?);
    print_written(&[dir.retire(&holders(&settings, &dir)?)?])
}
