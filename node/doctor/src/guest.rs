//! What a volunteer wants to know first: which sensors work, and what a ticket will do.

use super::target::Target;
use starling_api::types::doctor::Outcome;
use starling_bootstrap::{Identity, PeerSource};
use starling_daemon::config::device;
use starling_daemon::guest::preview::TicketPreview;
use starling_daemon::guest::sensors::Sensors;
use starling_mesh::{Mesh, MeshConfig};
use starling_protocol::record::Role;
use std::time::Duration;

const RESPONSE_LIMIT: Duration = Duration::from_millis(2500);

pub(super) fn sensors(target: &Target) -> Vec<Outcome> {
    let sensors = Sensors::read(true);
    let guest = &target.settings.guest;
    // Most servers have neither sensor, and need none.
    let matters = target.ticket.is_some() || guest.when_idle.is_some() || guest.on_battery.is_some();
    let unknown = if matters { Outcome::NotMeasured } else { Outcome::Fine };
    let battery = match sensors.is_on_battery {
        Some(true) => Outcome::Fine("the machine is on battery".into()),
        Some(false) => Outcome::Fine("the machine is on mains power".into()),
        None => unknown("the battery is unknown or absent, so the node assumes mains power".into()),
    };
    let idle = match sensors.idle_s {
        Some(seconds) => Outcome::Fine(format!("the machine has been idle for {seconds} s")),
        None => unknown("the idle time is unknown, so --when-idle has no effect".into()),
    };
    vec![battery, idle]
}

/// Asks the ticket's mesh under an identity that is thrown away. `None` unless the node is to join as a server.
pub async fn preview(target: &Target) -> Option<TicketPreview> {
    let ticket = target.ticket.as_ref().filter(|_| target.settings.roles.contains(&Role::Server))?;
    let config = MeshConfig::new(Identity::generate(), ticket.network);
    let mesh = Mesh::start(MeshConfig { listen: Vec::new(), bootstrap: ticket.peers(), ..config }).await.ok()?;
    TicketPreview::read(&mesh, ticket, &target.settings, RESPONSE_LIMIT).await
}

/// Opens the device as a start would, so it must not run beside the other checks. Blocks.
pub fn check_fit(target: &Target, preview: &mut TicketPreview) {
    if preview.models.iter().all(|model| model.sizes.is_none()) {
        return;
    }
    match device::start(&target.settings, &target.data.engine()) {
        Ok(engines) => preview.check_fit(&*engines.compute),
        Err(error) => preview.models.iter_mut().for_each(|model| model.does_not_fit = Some(format!("{error:#}"))),
    }
}
