import CRDT

/// The formats that a node uses on its disk and on its links (docs/internals/versions.md). Both numbers only rise.
///
///     active 11, required 11 ── finish ──► active 11, required 12 ── all members require 12 ──► active 12, required 12
///     the old release can return           the old release is refused                           new formats are written
package struct ClusterVersion: Equatable, Sendable {
    /// The oldest version that a readable file can state. An empty node of release 0.3.0 starts at it.
    package static let first: UInt8 = 10

    /// The newest version whose formats the node may write.
    package let active: UInt8
    /// The version that a release must support to run on the node's data. It is never below `active`.
    package let required: UInt8

    package init(active: UInt8, required: UInt8 = 0) { (self.active, self.required) = (active, max(active, required)) }

    func merging(_ other: ClusterVersion) -> ClusterVersion {
        ClusterVersion(active: max(active, other.active), required: max(required, other.required))
    }
}

/// The progress of an upgrade, as one member derives it from its roster.
///
/// Finishing is a two-phase commit that cannot abort, and so needs no coordinator. Each member first raises its required
/// version, durably. Any member that has seen all others do so may activate the version, because none can go back.
package struct Upgrade: Sendable {
    package enum State: String, CaseIterable, Sendable {
        /// No member supports a later version than the active one.
        case finished
        /// Some members support the next version, and others do not or are unreachable.
        case waiting
        /// An operator may finish the upgrade.
        case ready
        case finishing
    }

    package let state: State
    package let target: UInt8
    /// The members that hold the upgrade up.
    package let awaited: [Member]
    /// The version that this node must move to. It is the current one if there is no step to take.
    let next: ClusterVersion

    init(at me: Member, roster: [Member]) {
        let (active, members) = (me.version.active, roster.filter { $0.replica != me.replica } + [me])
        guard members.contains(where: { $0.protocols.upperBound > active }) else {
            awaited = members.filter { $0.isPresent && $0.admission.hasState && $0.version.active < active }
            (state, target, next) = (awaited.isEmpty ? .finished : .finishing, active, me.version)
            return
        }
        let target = active + 1
        let undecided = members.filter { $0.version.required < target }
        let unable = undecided.filter { $0.state != .alive || !$0.supports(target) }
        self.target = target
        state = undecided.count < members.count ? .finishing : unable.isEmpty ? .ready : .waiting
        awaited = state == .finishing && unable.isEmpty ? undecided : unable
        // A member that is only remembered, or is joining, may come from a backup of another generation of the cluster.
        let isRequested = members.contains { $0.version.required >= target && $0.isPresent && $0.admission.hasState }
        // A node that is still joining or copying may not know the whole roster.
        if undecided.isEmpty, me.admission.isComplete {
            next = ClusterVersion(active: target)
        } else if isRequested, members.allSatisfy({ $0.supports(target) }) {
            next = ClusterVersion(active: active, required: target)
        } else {
            next = me.version
        }
    }
}

extension Member {
    /// Whether this member's release can read the formats of a version.
    package func supports(_ version: UInt8) -> Bool { version <= protocols.upperBound }

    /// Whether this node's release is too old to link with a peer. While an upgrade is finishing, a member that has gone
    /// back keeps its links, but no further node of its release may join.
    func isOutdated(beside peer: Member) -> Bool {
        !supports(admission.hasState ? peer.version.active : peer.version.required)
    }

    /// Whether this node would finish an upgrade merely by joining the peer, as a later backup would.
    func isAhead(of peer: Member) -> Bool {
        !admission.hasState && peer.admission.hasState && version.active > peer.version.active
    }

    /// Whether a rumor or hello must include `version` and `release`, because they are not the initial values.
    var statesVersion: Bool { !release.isEmpty || version != ClusterVersion(active: protocols.lowerBound) }

    func encodeVersion(into out: inout [UInt8]) {
        out.append(versions: version.active...version.required)
        out.append(text: release)
    }

    mutating func decodeVersion(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let range = try cursor.versions(bytes)
        guard supports(range.upperBound) else { throw .badValue(field: "cluster version") }
        version = ClusterVersion(active: range.lowerBound, required: range.upperBound)
        release = try cursor.text(bytes, limit: Self.releaseLimit)
    }
}
