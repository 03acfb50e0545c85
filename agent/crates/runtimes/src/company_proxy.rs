//! Finds a company's outbound HTTP proxy, through which the runtime reaches its registries. The
//! agent contacts those registries in the runtime's place, so it probably needs that proxy too.

use super::args::RuntimeKind;
use super::containerd;
use super::problem::{Condition, Problem};
use super::setup::{CRIO_SERVICE, RuntimeSetup};
use super::unit::SystemdUnit;
use super::upstream::redacted_host_url;

/// Returns a problem if the runtime uses an outbound proxy other than the agent.
///
/// This does not check whether the agent has an outbound proxy too. `darter node configure` saves
/// the problem in a file that the agent's health checks read. They show the problem only while the
/// agent has no such proxy and gets no response from a registry (`Condition::AgentLacksProxy`).
pub(super) fn find(setup: &RuntimeSetup<'_>) -> Option<Problem> {
    let unit_name = match setup.args.runtime {
        RuntimeKind::Containerd => {
            // The name of containerd's systemd unit is taken from the command that restarts it.
            containerd::restart_command(setup).strip_prefix("systemctl restart ")?
        }
        RuntimeKind::Crio => CRIO_SERVICE,
        // If dockerd has a proxy other than the agent, `darter node configure` fails anyway, in
        // `crate::proxy::refuse_other_proxy`.
        RuntimeKind::Docker => return None,
    };
    let unit = SystemdUnit::read(&setup.host_fs, unit_name).ok()?;
    let proxy = unit.proxy_variable("HTTPS_PROXY")?;
    if proxy.value.is_empty() || proxy.value == setup.agent_url() {
        return None;
    }
    let place = if setup.is_in_pod {
        "the chart's `env`"
    } else {
        "the agent's environment with `systemctl edit darter.service`, and restart the agent"
    };
    Some(Problem {
        cause: format!(
            "{} reaches registries through the proxy {}, which {} sets. Without that proxy, the \
             agent may reach no registry",
            setup.runtime(),
            redacted_host_url(&proxy.value),
            proxy.file.display()
        ),
        remedy: format!("put the same HTTPS_PROXY and NO_PROXY into {place}"),
        condition: Condition::AgentLacksProxy,
    })
}
