//! Decides which member *imports* a piece: takes it from another zone, for all of its own zone.
//!
//! Neighbours share a zone, so a piece crosses zones only if the home tells a member about a holder
//! in another zone. The home does that for one member per zone and piece. That member is the
//! piece's *importer*, and the holder is its *exporter*. A *holder* of a piece need not have the
//! whole blob. `Swarm` is the home's state for one task.
//!
//! While the holders of the whole blob are fewer than the swarm's zones, their uplinks are the
//! bottleneck. So those holders are *spared*: they do not export a piece that another member has or
//! is about to get (`exporters` has the details). A zone is *starved* if one of its readers waits
//! for a piece that only the spared holders have, and that they do not export because another
//! member is about to get it.
//!
//! The *caller* is the member whose `PullPiece` call the home is answering. Its *distrusted*
//! members are those from which it cannot get pieces: those that it has complained about, those
//! that the home has banned (see `blame`), and the caller itself. They do not count as holders. An
//! import is dropped if the caller waits for a distrusted member: for the exporter of one of its
//! own imports, or for another importer. So the caller imports a piece again if its own zone fails
//! to deliver that piece.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::{Bitmap, NodeId, PieceIndex, PieceRange, PieceSource, PullPieceRequest};
use rand::Rng;

use super::Swarm;
use super::exporters::Exporters;
use super::zones::{Import, RequestWithZone, ZoneState};
use crate::{batch, times};

/// A member's *window* is the number of pieces that it may be importing at once: normally one, plus
/// this many for each of its imports that has arrived since its last call and was not late (see
/// `ImportStatus`). The window thus follows the member's download rate, so the zone waits for only
/// a few pieces from a slow member. With half of this value, a member is not able to fill a link of
/// 25 Gb/s.
const WINDOW_GROWTH: usize = 4;

/// Limit on the pieces that a member is importing. Further pieces wait, or go to other members.
const WINDOW_MAX: usize = 1024;

/// Limit on the ranges of consecutive pieces that one response assigns. The rest waits for the
/// next call.
const RANGES_MAX: usize = 16;

/// The state of a zone's imports, as it concerns one caller.
#[derive(Default)]
struct ImportStatus {
    /// The number of the caller's imports that have yet to arrive.
    pending_count: usize,
    /// The number of the caller's imports that have arrived since its last call. Those that were
    /// assigned at least `times::SILENCE` ago do not count.
    arrived_count: usize,
    /// The caller's *late* imports, which have not arrived within `times::SILENCE`. Their exporter
    /// is slow or has a long queue.
    late: Vec<PieceIndex>,
    /// The exporters that are late with an import of the zone.
    late_exporters: BTreeSet<NodeId>,
    /// The zone's other members that are importing.
    other_importers: BTreeSet<NodeId>,
    /// Whether the zone was starved within the last `times::GONE`. It may then import from the
    /// spared holders.
    was_recently_starved: bool,
}

/// The pieces to find exporters for. A piece is *unassigned* if the zone has no importer for it.
struct Candidates {
    /// An unassigned piece that the caller's reader waits for. It is assigned even if the caller's
    /// window is full.
    urgent: Option<PieceIndex>,
    /// The other unassigned pieces that the caller may import.
    unassigned: Bitmap,
    /// How many further pieces fit into the caller's window.
    free_window: usize,
    /// Whether the caller wants only the pieces that it lists, so that a reader waits for each
    /// piece in `unassigned`.
    is_partial_read: bool,
}

impl Swarm {
    /// Combines the request of the caller `from` with the pieces that this caller has, or can get
    /// within its zone. Returns `None` if all members share a zone, or if the caller is not a
    /// member of this swarm.
    pub(super) fn request_with_zone<'a>(
        &self,
        from: NodeId,
        request: &'a PullPieceRequest,
        distrusted: &'a BTreeSet<NodeId>,
        now: Instant,
    ) -> Option<RequestWithZone<'a>> {
        if self.zones.count() <= 1 {
            return None;
        }
        let caller = self.members.get(&from)?;
        let pieces_of_distrusted: Vec<&Bitmap> = distrusted
            .iter()
            .filter_map(|node| self.members.get(node))
            .filter(|member| member.zone == caller.zone)
            .filter_map(|member| member.have.as_ref())
            .collect();
        // The copies of distrusted members do not count, but other copies of the same pieces do.
        let mut available_in_zone = self.zones.pieces_in_zone(
            caller.zone,
            &pieces_of_distrusted,
            self.piece_count() as u32,
        );
        if let Some(have) = &caller.have {
            available_in_zone.add_all(have);
        }
        Some(RequestWithZone {
            from,
            request,
            distrusted,
            zone: caller.zone,
            available_in_zone,
            now,
        })
    }

    /// Returns the pieces that the caller can get only from other zones.
    pub(super) fn pieces_only_in_other_zones(&self, call: &RequestWithZone<'_>) -> Bitmap {
        // `Bitmap::pieces` is the number of the blob's pieces, whether they are in the set or not.
        let mut only_in_other_zones = Bitmap::new(call.available_in_zone.pieces());
        for piece in call.available_in_zone.missing() {
            if self.usable_holder_count(piece, call.distrusted) > 0 {
                only_in_other_zones.insert(piece);
            }
        }
        only_in_other_zones
    }

    /// Assigns further imports to the caller, and returns their pieces with their exporters.
    pub(super) fn assign_imports(
        &mut self,
        call: &RequestWithZone<'_>,
        rng: &mut impl Rng,
    ) -> Vec<PieceSource> {
        let mut unassigned = self.pieces_only_in_other_zones(call);
        let Some(zone) = self.zones.get_mut(call.zone) else {
            return Vec::new();
        };
        let status = update_imports(zone, call);
        for piece in zone.imports.keys() {
            unassigned.remove(*piece);
        }
        let candidates = self.candidates(call.request, &status, unassigned);
        let mut wanted = candidates.unassigned.clone();
        for piece in status.late.iter().chain(&candidates.urgent) {
            wanted.insert(*piece);
        }
        // Most calls end here, and so avoid `Exporters::find`, which iterates over all members.
        if wanted.is_empty() {
            return Vec::new();
        }

        let mut exporters = Exporters::find(self, call, &wanted);
        // A starved zone may import from the spared holders. The member that is expected to get the
        // piece from them, and then to export it, may be slow or may not want the piece.
        let is_zone_starved = candidates
            .urgent
            .is_some_and(|piece| exporters.has_only_spared_holders(piece));
        if is_zone_starved || status.was_recently_starved || candidates.is_partial_read {
            exporters.stop_sparing_complete_holders();
        }
        let sources = choose_sources(&candidates, &status, &exporters, rng);
        self.record_assignments(call, &sources, is_zone_starved);
        sources
    }

    /// Selects the `unassigned` pieces that the caller may import.
    fn candidates(
        &self,
        request: &PullPieceRequest,
        status: &ImportStatus,
        mut unassigned: Bitmap,
    ) -> Candidates {
        let urgent = request.urgent.filter(|piece| unassigned.remove(*piece));
        // The list `lacking` has wanted pieces that no neighbour offers, but need not have all of
        // them. A partial read wants no others.
        let is_partial_read = request.options.is_partial_read;
        let window = if is_partial_read {
            WINDOW_MAX
        } else if status.other_importers.len() < self.tuning.importers {
            // `tuning.importers` limits how many members of a zone import at the same time.
            WINDOW_MAX.min(1 + WINDOW_GROWTH * status.arrived_count)
        } else {
            0
        };
        let free_window = window.saturating_sub(status.pending_count);
        if free_window == 0 {
            unassigned = Bitmap::new(unassigned.pieces());
        } else if is_partial_read {
            unassigned = listed_pieces(request, &unassigned);
        }
        Candidates {
            urgent,
            unassigned,
            free_window,
            is_partial_read,
        }
    }

    /// Records the caller as the importer of `sources`.
    fn record_assignments(
        &mut self,
        call: &RequestWithZone<'_>,
        sources: &[PieceSource],
        is_zone_starved: bool,
    ) {
        // An importer has as much time as a fetcher has to pass a piece on. (After that time, the
        // home blames a fetcher for withholding the piece.)
        let expires_at = call.now + self.withhold_timeout();
        let Some(zone) = self.zones.get_mut(call.zone) else {
            return;
        };
        if is_zone_starved {
            zone.reader_starved_at = Some(call.now);
        }
        for source in sources {
            for piece in source.pieces.iter() {
                // A second exporter does not postpone the import's expiry. So the piece can go to
                // another importer if the caller keeps failing to get it.
                let earlier = zone.imports.get(&piece);
                let import = Import {
                    importer: call.from,
                    exporter: source.node,
                    exporter_assigned_at: call.now,
                    expires_at: earlier.map_or(expires_at, |import| import.expires_at),
                };
                zone.imports.insert(piece, import);
            }
        }
    }

    /// Tells a member that is alone in its zone, once, that another zone pulls the task. The member
    /// has no neighbours. It would otherwise conclude that no peer can deliver, and give up early
    /// if the upstream fails.
    pub(super) fn announce_other_zones(
        &mut self,
        call: &RequestWithZone<'_>,
    ) -> Option<Vec<PieceSource>> {
        let is_alone = self.zones.members(call.zone).nth(1).is_none();
        if !is_alone || self.members.get(&call.from)?.knows_of_other_zones {
            return None;
        }
        let (puller_in_other_zone, _) = self.members.iter().find(|(node, member)| {
            **node != call.from && member.is_pulling(call.now) && !call.distrusted.contains(node)
        })?;
        let notice = PieceSource {
            node: *puller_in_other_zone,
            pieces: PieceRange {
                first: PieceIndex(0),
                count: 0,
            },
            is_exporter: true,
        };
        self.members.get_mut(&call.from)?.knows_of_other_zones = true;
        Some(vec![notice])
    }

    /// If the caller's neighbours are so slow that it asks for an upstream trial, returns a holder
    /// in another zone for it to try first. The response does not call the holder an exporter, so
    /// the caller may download any piece from that holder.
    pub(super) fn escape_slow_zone(
        &mut self,
        call: &RequestWithZone<'_>,
        rng: &mut impl Rng,
    ) -> Option<PieceSource> {
        let piece = call.request.trial_run()?.first;
        // The caller's zone is not at fault in two cases. If this home has seen the piece fetched
        // under a lease, the blob is new to the cluster, and the peers can only be as fast as the
        // upstream and their links. If the zone lacks the piece, no neighbour could have sent it.
        if self.fetched_at(piece).is_some() || !call.available_in_zone.contains(piece) {
            return None;
        }
        // If the member asks again within `times::STALE`, the other zone was no faster, so the
        // member may have its trial.
        let escaped_at = self.members.get(&call.from)?.sent_to_other_zone_at;
        if escaped_at.is_some_and(|at| call.now < at + times::STALE) {
            return None;
        }
        let mut wanted = Bitmap::new(call.available_in_zone.pieces());
        wanted.insert(piece);
        let mut exporters = Exporters::find(self, call, &wanted);
        exporters.stop_sparing_complete_holders();
        let preferred = None;
        let is_eligible = |_| true;
        let node = exporters.choose(piece, preferred, is_eligible, rng)?;
        self.members.get_mut(&call.from)?.sent_to_other_zone_at = Some(call.now);
        let pieces = batch::single(piece);
        Some(PieceSource {
            node,
            pieces,
            is_exporter: false,
        })
    }
}

/// Sums up the imports of the caller's zone. Drops those that have expired, those for which the
/// caller waits for a distrusted member, and the caller's own that have arrived.
fn update_imports(zone: &mut ZoneState, call: &RequestWithZone<'_>) -> ImportStatus {
    let mut status = ImportStatus {
        was_recently_starved: zone
            .reader_starved_at
            .is_some_and(|at| call.now < at + times::GONE),
        ..ImportStatus::default()
    };
    zone.imports.retain(|piece, import| {
        let is_by_caller = import.importer == call.from;
        if call.now >= import.expires_at {
            return false;
        }
        let is_late = call.now >= import.exporter_assigned_at + times::SILENCE;
        if call.available_in_zone.contains(*piece) {
            // An import that has arrived stays recorded until its importer calls, because it widens
            // that member's window (`WINDOW_GROWTH`).
            status.arrived_count += usize::from(is_by_caller && !is_late);
            return !is_by_caller;
        }
        let awaited_member = if is_by_caller {
            import.exporter
        } else {
            import.importer
        };
        if call.distrusted.contains(&awaited_member) {
            return false;
        }
        if is_late {
            status.late_exporters.insert(import.exporter);
        }
        if is_by_caller {
            status.pending_count += 1;
            status.late.extend(is_late.then_some(*piece));
        } else {
            status.other_importers.insert(import.importer);
        }
        true
    });
    status
}

/// Returns those of `pieces` that `request` lists as lacking.
fn listed_pieces(request: &PullPieceRequest, pieces: &Bitmap) -> Bitmap {
    let piece_count = pieces.pieces();
    let lacking = request
        .lacking
        .iter()
        .flat_map(|range| range.iter().take_while(|piece| piece.0 < piece_count));
    let mut listed = Bitmap::new(piece_count);
    // The cap keeps a list of repeated ranges from costing more work than the blob has pieces.
    for piece in lacking.take(piece_count as usize) {
        if pieces.contains(piece) {
            listed.insert(piece);
        }
    }
    listed
}

/// Finds exporters for the urgent piece, the late imports, and as many other pieces as fit into the
/// caller's window. Consecutive pieces share an exporter, so that they can travel as a batch.
fn choose_sources(
    candidates: &Candidates,
    status: &ImportStatus,
    exporters: &Exporters<'_>,
    rng: &mut impl Rng,
) -> Vec<PieceSource> {
    let mut sources: Vec<PieceSource> = Vec::new();
    // `add` returns whether it has found an exporter for the piece. An exporter that is late with
    // another import is chosen only for a piece that a reader waits for.
    let mut add = |piece: PieceIndex, is_awaited: bool| {
        if sources.len() >= RANGES_MAX {
            return false;
        }
        let adjacent = sources
            .last_mut()
            .filter(|source| source.pieces.end() == piece.0);
        let preferred = adjacent.as_ref().map(|source| source.node);
        let is_eligible = |node| is_awaited || !status.late_exporters.contains(&node);
        let Some(node) = exporters.choose(piece, preferred, is_eligible, rng) else {
            return false;
        };
        let pieces = batch::single(piece);
        match adjacent {
            Some(source) if source.node == node => source.pieces.count += 1,
            _ => sources.push(PieceSource {
                node,
                pieces,
                is_exporter: true,
            }),
        }
        true
    };
    if let Some(piece) = candidates.urgent {
        let is_awaited = true;
        add(piece, is_awaited);
    }
    // A late import gets a second exporter, and the caller takes the piece from whichever exporter
    // responds first.
    for piece in &status.late {
        let is_awaited = false;
        add(*piece, is_awaited);
    }
    let mut free_window = candidates.free_window;
    for piece in candidates.unassigned.iter() {
        if free_window == 0 {
            break;
        }
        free_window -= usize::from(add(piece, candidates.is_partial_read));
    }
    sources
}
