import CRDT

/// Switches between a full and a partial mesh as the cluster grows and shrinks.
///
/// The switch is transparent to the engine, which sees every present member as linked. Frames for a member without a
/// link are queued while one is opened.
extension Cluster {
    /// Frames that are waiting for a link, in order for each peer.
    struct Outbox: Sendable {
        /// The limit on all queued frames together. Above it, `send` returns false.
        static let maximumBytes = 16 << 20

        private(set) var bytes = 0
        private var frames: [ReplicaID: [(frame: [UInt8], deadline: Instant?)]] = [:]

        mutating func add(_ frame: [UInt8], to peer: ReplicaID, until deadline: Instant?) -> Bool {
            guard bytes + frame.count <= Self.maximumBytes else { return false }
            bytes += frame.count
            frames[peer, default: []].append((frame: frame, deadline: deadline))
            return true
        }

        func holds(_ peer: ReplicaID) -> Bool { frames[peer] != nil }

        var peers: [ReplicaID] { frames.keys.sorted() }

        /// Removes all frames for a peer, and returns those whose deadline has not passed.
        mutating func take(_ peer: ReplicaID, now: Instant) -> [[UInt8]] {
            let queued = frames[peer] ?? []
            discard(peer)
            var taken: [[UInt8]] = []
            for (frame, deadline) in queued {
                if let deadline, deadline <= now { continue }
                taken.append(frame)
            }
            return taken
        }

        mutating func discard(_ peer: ReplicaID) {
            for (frame, _) in frames.removeValue(forKey: peer) ?? [] { bytes -= frame.count }
        }
    }

    /// A partial mesh becomes full again when the cluster shrinks to this many quarters of `meshLimit`. The gap
    /// prevents flapping.
    private static let returnQuarters = 3

    /// Starts this node as a member of a large cluster that has already formed. For simulations with too many nodes to
    /// give each its own directory. The directory must include this node and have more than `meshLimit` members.
    package mutating func assume(_ directory: MemberDirectory, now: Instant) {
        membership.assume(directory, now: now)
        mesh.setFull(false, now: now)
        replication.setRelaying(true)
    }

    /// Switches the kind of mesh if the number of members requires it.
    mutating func followSize(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        let count = membership.presentCount
        let limit = mesh.isFull ? meshLimit : meshLimit * Self.returnQuarters / 4
        let isFull = count <= limit && now >= expectsManyUntil
        guard isFull != mesh.isFull else { return }
        mesh.setFull(isFull, now: now)
        replication.setRelaying(!isFull)
        effects.append(
            .log(
                .info,
                isFull
                    ? "\(count) members: switching to a full mesh"
                    : "more than \(meshLimit) members: switching to a partial mesh, in which neighbours relay entries"))
        for member in membership.members where member.isPresent && member.replica != membership.me.replica {
            let isLinked = mesh.link(to: member.replica) != nil
            if isFull {
                mesh.changed(member, isVerified: membership.isVerified(member.replica), now: now, into: &meshEffects)
                if !isLinked { effects.append(.unlinked(member.replica)) }
            } else if !isLinked {
                reach(member, into: &effects)
            }
        }
        for link in mesh.linkIDs where mesh.peer(on: link) != nil {
            sendPurpose(link, into: &effects, &out)
        }
    }

    /// In a partial mesh, chooses new neighbours in place of lost ones, and closes links that neither end needs.
    mutating func keepNeighbours(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !mesh.isFull else { return }
        mesh.closeUnwanted(hasLeft: { membership.member($0)?.state == .left }, now: now, into: &meshEffects)
        for link in mesh.setNextInRing(membership.nextInRing, now: now) { sendPurpose(link, into: &effects, &out) }
        let wanted = Mesh.choices(members: membership.presentCount)
        var lacking = mesh.lackingNeighbours(of: wanted, now: now)
        guard lacking > 0 else { return }
        var taken = mesh.neighbours
        while lacking > 0, let member = membership.randomPresentMember(besides: taken) {
            taken.insert(member.replica)
            lacking -= 1
            if let link = mesh.connect(member, for: .entries, now: now) { sendPurpose(link, into: &effects, &out) }
        }
    }

    mutating func sendPurpose(_ link: LinkID, into effects: inout [Effect], _ out: inout [UInt8]) {
        let start = Frame.begin(.purpose, into: &out)
        out.append(mesh.purpose(of: link).rawValue)
        out.append(mesh.isFull ? 0 : 1)
        effects.append(.write(link, Frame.end(start, into: &out)))
        replication.setNeighbour(link, mesh.isBetweenNeighbours(link))
    }

    mutating func receivePurpose(_ cursor: ByteCursor, _ bytes: RawSpan, on link: LinkID) throws(DecodeError) {
        var cursor = cursor
        guard let purpose = Mesh.Purpose(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "purpose") }
        // Older nodes omit the second byte, which states whether the peer uses a partial mesh. It defaults to true.
        mesh.setPeerPurpose(purpose, hasNeighbours: (try? cursor.u8(bytes)) != 0, on: link)
        replication.setNeighbour(link, mesh.isBetweenNeighbours(link))
    }

    /// Reports a member to the engine as linked, and replays the ephemeral state that the member has broadcast
    /// (`Notices`). In a partial mesh, the actual link may be opened only later, on demand.
    mutating func reach(_ member: Member, into effects: inout [Effect]) {
        effects.append(.linked(member.replica, nonce: member.nonce))
        for notice in notices.notices(of: member.replica) where notice.nonce == member.nonce {
            deliver(notice, into: &effects)
        }
    }

    private func deliver(_ notice: Notices.Notice, into effects: inout [Effect]) {
        let type = Frame.FrameType(rawValue: notice.key.type)
        for body in notice.bodies { effects.append(.notice(notice.key.origin, type, body)) }
    }

    /// In a large cluster, notifies the engine that a member has joined, is gone, or may have restarted without being
    /// suspected.
    mutating func followMember(_ member: Member, was: MemberState?, into effects: inout [Effect]) {
        // Also in a full mesh, because frames may remain from before the switch.
        if !member.isPresent { outbox.discard(member.replica) }
        let wasPresent = was.map { $0 <= .suspect } ?? false
        guard !mesh.isFull, member.replica != membership.me.replica,
            member.isPresent != wasPresent || member.state == .alive
        else { return }
        if member.isPresent { return reach(member, into: &effects) }
        effects.append(.unlinked(member.replica))
    }

    /// Handles a new link. The engine first sends this node's ephemeral state to the peer (`introduce`). The frames
    /// that were queued for the peer follow afterwards (`sendWaiting`).
    mutating func linkUp(
        _ link: LinkID, to peer: Member, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard !mesh.isFull else {
            // In a full mesh, the peer resends all of its ephemeral state over the new link, so drop the stored copy.
            notices.forget(peer.replica)
            return effects.append(.linked(peer.replica, nonce: peer.nonce))
        }
        reach(peer, into: &effects)
        sendPurpose(link, into: &effects, &out)
        requestNotices(on: link, into: &effects, &out)
    }

    /// Drops the notices of a forgotten member. One with a link is about to return, and sends only changes from now on.
    mutating func expireNotices(of member: ReplicaID) { if mesh.link(to: member) == nil { notices.expire(member) } }

    /// Requests the notices of a member that was forgotten between the opening of a link and the news of its return.
    mutating func recoverNotices(of member: ReplicaID, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !mesh.isFull, notices.expired[member] != nil else { return }
        for link in mesh.linkIDs where mesh.peer(on: link) != nil { requestNotices(on: link, into: &effects, &out) }
    }

    private mutating func requestNotices(on link: LinkID, into effects: inout [Effect], _ out: inout [UInt8]) {
        notices.expired.removeAll()
        let start = Frame.begin(.noticeCounts, into: &out)
        notices.encodeCounts(into: &out)
        effects.append(.write(link, Frame.end(start, into: &out)))
    }

    /// Sends the frames that were queued for links which are now open. Call it after the engine has introduced this
    /// node to new peers.
    package mutating func sendWaiting(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard outbox.bytes > 0 else { return }
        for peer in outbox.peers {
            guard let link = mesh.link(to: peer) else { continue }
            for frame in outbox.take(peer, now: now) {
                let start = out.count
                out += frame
                effects.append(.write(link, start..<out.count))
            }
        }
    }

    /// Handles the closing of the last link to a peer.
    mutating func unlinked(_ peer: ReplicaID, into effects: inout [Effect]) {
        if membership.member(peer) == nil { notices.expire(peer) }
        if mesh.isFull { return effects.append(.unlinked(peer)) }
        // Frames in flight may be lost. Report the peer as unlinked and linked again, so that the engine resends them.
        guard let member = membership.member(peer), member.isPresent else { return }
        effects.append(.unlinked(peer))
        reach(member, into: &effects)
    }

    /// Queues a frame for a member without a link, and requests a link. Returns false if the frame cannot be queued.
    mutating func keep(_ frame: [UInt8], for peer: ReplicaID, until deadline: Instant?, now: Instant) -> Bool {
        guard !mesh.isFull, let member = membership.member(peer), member.isPresent else { return false }
        _ = mesh.connect(member, for: .frames, now: now)
        return outbox.add(frame, to: peer, until: deadline)
    }

    /// Requests links to `count` members, so that they can acknowledge that they have replicated this node's writes.
    mutating func linkReaders(
        _ count: Int, durableOnly: Bool, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        var lacking = count
        func canConfirm(_ member: Member) -> Bool { member.isPresent && (!durableOnly || member.isDurable) }
        // Prefer members that already have a link, and mark it as needed so that it stays open.
        var taken = mesh.sought
        var chosen = taken.sorted().compactMap { membership.member($0) }.filter(canConfirm).prefix(count)
        lacking -= chosen.count
        while lacking > 0, let member = membership.randomPresentMember(besides: taken) {
            taken.insert(member.replica)
            guard canConfirm(member) else { continue }
            lacking -= 1
            chosen.append(member)
        }
        for member in chosen {
            if let link = mesh.connect(member, for: .frames, now: now) { sendPurpose(link, into: &effects, &out) }
        }
    }

    /// Opens temporary links to these members, and releases those that the previous call opened.
    mutating func borrowLinks(to members: [Member], now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        for link in mesh.borrow(members, now: now) { sendPurpose(link, into: &effects, &out) }
    }

    /// The number of links to neighbours, the peers through which a partial mesh relays entries; 0 in a full mesh.
    package var neighbourCount: Int { mesh.isFull ? 0 : mesh.linkIDs.count(where: mesh.isBetweenNeighbours) }
    /// The total size of the frames that are queued for members without a link, in bytes.
    package var unlinkedBytes: Int { outbox.bytes }
    /// The size of the stored broadcasts of ephemeral state (`Notices`), and the number that were discarded because of
    /// a limit.
    package var noticeCounts: (bytes: Int, refused: Int) { (notices.bytes, notices.refused) }

    // MARK: - Notices

    /// Broadcasts a change of this node's ephemeral state, such as its connected clients, or with `isComplete` all of
    /// that state. `bodies` are payloads for frames of the given `type`.
    package mutating func announce(
        _ type: Frame.FrameType, _ bodies: [[UInt8]], isComplete: Bool, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        let key = Notices.Key(origin: membership.me.replica, type: type.rawValue)
        let notice = notices.add(key, bodies, isComplete: isComplete, of: membership.me)
        send(notice, on: mesh.linkIDs.filter { mesh.peer(on: $0) != nil }, into: &effects, &out)
    }

    /// Rebroadcasts this node's ephemeral state if its epoch (its restart count) has increased, because peers ignore
    /// broadcasts from earlier epochs.
    mutating func renewNotices(into effects: inout [Effect], _ out: inout [UInt8]) {
        for notice in notices.followEpoch(of: membership.me) {
            send(notice, on: mesh.linkIDs.filter { mesh.peer(on: $0) != nil }, into: &effects, &out)
        }
    }

    /// Whether the next call of `announce` should send the full state, because the accumulated changes have grown too
    /// large.
    package func isFullStateDue(_ type: Frame.FrameType) -> Bool {
        notices.isFullStateDue(Notices.Key(origin: membership.me.replica, type: type.rawValue))
    }

    /// Sends this node's full state to a peer after `Effect.linked`. In a large cluster, members that join later
    /// receive it from their neighbours.
    package mutating func introduce(
        _ type: Frame.FrameType, to peer: ReplicaID, into effects: inout [Effect], _ out: inout [UInt8],
        _ state: () -> [[UInt8]]
    ) {
        let key = Notices.Key(origin: membership.me.replica, type: type.rawValue)
        // In a large cluster, send nothing if this node has never broadcast state of this type.
        guard let link = mesh.link(to: peer), mesh.isFull || notices.series[key] != nil else { return }
        send(notices.sum(key, state(), of: membership.me), on: [link], into: &effects, &out)
    }

    private func send(
        _ notice: Notices.Notice, on links: [LinkID], into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard !links.isEmpty else { return }
        let start = Frame.begin(.notice, into: &out)
        notice.encode(into: &out)
        let range = Frame.end(start, into: &out)
        for link in links { effects.append(.write(link, range)) }
    }

    mutating func receiveNotice(
        _ cursor: ByteCursor, _ bytes: RawSpan, on link: LinkID, into effects: inout [Effect], _ out: inout [UInt8]
    ) throws(DecodeError) {
        var cursor = cursor
        let notice = try Notices.Notice(&cursor, bytes)
        let origin = notice.key.origin
        let isPresent = membership.isPresent(origin) && membership.member(origin)?.nonce == notice.nonce
        guard origin != membership.me.replica, notices.take(notice, isPresent: isPresent) else { return }
        // In a partial mesh, pass the notice to the engine only if the process that sent it is an alive or suspect
        // member. Otherwise it stays stored, and `reach` delivers it when that member appears.
        if mesh.isFull || isPresent { deliver(notice, into: &effects) }
        guard !mesh.isFull else { return }
        let others = mesh.linkIDs.filter { $0 != link && mesh.isBetweenNeighbours($0) }
        send(notice, on: others, into: &effects, &out)
    }

    mutating func receiveNoticeCounts(
        _ cursor: ByteCursor, _ bytes: RawSpan, on link: LinkID, into effects: inout [Effect], _ out: inout [UInt8]
    ) throws(DecodeError) {
        var cursor = cursor
        for notice in try notices.lacking(&cursor, bytes) { send(notice, on: [link], into: &effects, &out) }
    }
}
