//! Finds a registry's password as the kubelet does.
//!
//! This crate is internal: its items may change in any release.
//!
//! [`CredentialProviders`] runs the kubelet's image credential providers, whose passwords belong to
//! the *node identity*: the role that the node has in its cloud's access management. The caller
//! decides which requests may use these passwords. If a registry refuses a password, the caller can
//! ask the provider for a new one. [`Renewal`] says whether that has yielded a new password.
//! [`pull_secret_passwords`] reads an image pull Secret.
//!
//! | module | subject |
//! |---|---|
//! | `providers` | chooses among the passwords of all providers |
//! | `config` | reads the kubelet's `CredentialProviderConfig` |
//! | `provider` | caches one provider's responses, and decides when its program is run |
//! | `plugin` | runs a provider's program once |
//! | `pull_secret` | reads the passwords in a Secret |
//! | `keyring` | orders the passwords that match a repository |
//! | `pattern` | matches a repository against a pattern such as `*.example.org:5000/team` |
//!
//! The rules are those of `pkg/credentialprovider` in Kubernetes. See
//! <https://kubernetes.io/docs/tasks/administer-cluster/kubelet-credential-provider/>.

mod config;
mod keyring;
mod pattern;
mod plugin;
mod provider;
mod providers;
mod pull_secret;
#[cfg(test)]
mod tests;

pub use providers::{CredentialProviders, Renewal};
pub use pull_secret::{PullSecretError, pull_secret_passwords};
