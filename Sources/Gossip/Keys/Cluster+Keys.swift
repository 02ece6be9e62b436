import CRDT

/// Distribution and rotation of the cluster keys. This module encrypts datagrams with them, and the I/O layer encrypts
/// links.
///
/// A node encrypts with the newest key that all of its linked peers have reported, and accepts every live key in its
/// ring. So rotation needs no coordinator. A member that was absent reconnects with its old key and receives the newer
/// ones.
extension Cluster {
    /// A node's keys and its settings for using them.
    package struct Secrets: Sendable {
        package var ring: KeyRing
        /// The key for new links and for datagrams that are not responses.
        package var sealing: ClusterKey.ID
        /// Whether peers without a key are also accepted.
        package var isOptional = false
        /// Whether each node derives these keys from those of another cluster. Derived secrets are never sent to peers.
        package var isDerived = false
        /// Set until the cluster has accepted the key that this node was started with.
        package var trial: KeyTrial?
        package let cipher: any DatagramCipher

        package init(_ ring: KeyRing, sealing: ClusterKey.ID, cipher: any DatagramCipher) {
            (self.ring, self.sealing, self.cipher) = (ring, sealing, cipher)
            self.ring.prepareContents(cipher)
        }
    }

    /// Tracks which peers have which keys, to decide when a rotation is complete.
    struct KeyHolders: Sendable {
        var keys: [ReplicaID: [ClusterKey.ID]] = [:]
        /// The key of each encrypted link. Keys are exchanged over these links only.
        var linkKeys: [LinkID: ClusterKey.ID] = [:]
        /// When `dropOldKeys` runs next.
        var nextCheck = Instant(microseconds: 0)
        /// The number of consecutive checks at which every member had the current key.
        var passedChecks = 0
    }

    /// The live keys, newest first, each with the linked peers that have it. Empty for an unencrypted cluster.
    package var keys: [(key: ClusterKey, holders: [ReplicaID])] {
        (secrets?.ring.live ?? []).map { key in
            (key, holders.keys.filter { $0.value.contains(key.id) }.keys.sorted())
        }
    }

    /// The effect of a new cluster key on the existing secrets.
    package enum Rotation: Sendable {
        /// The old keys stay valid for a while, and the new one inherits the keyset.
        case routine
        /// The old keys are dropped immediately, and the keyset is replaced. An evicted member receives neither.
        /// All tokens end, except the kept ones (`TokenCutoff`).
        case revoking(evicted: ReplicaID?, keptTokens: Set<String> = [])
    }

    /// Adds a key, which is used as soon as all linked peers have it.
    package mutating func rotate(
        to key: ClusterKey, _ rotation: Rotation, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let secrets else { return }
        var ring = secrets.ring
        ring.add(key)
        switch rotation {
        case .routine: ring.passKeyset(to: key, secrets.cipher)
        case .revoking(let evicted, let keptTokens):
            for old in secrets.ring.live { ring.drop(old.id) }
            if let evicted { ring.evict(evicted) }
            ring.replaceKeyset(for: key, keeping: keptTokens, secrets.cipher)
        }
        learn(ring, now: now, into: &effects, &out)
    }

    private var sharesKeyset: Bool {
        hasKeys && secrets?.isDerived == false && secrets?.trial == nil
    }

    /// Whether this node should create a keyset. A node that is still joining receives one instead.
    package var needsKeyset: Bool { sharesKeyset && secrets?.ring.keyset == nil && membership.me.admission == .voter }

    /// Creates a keyset with a random authority, or else with the authorities that clients may already trust.
    package mutating func createKeyset(
        hasNewAuthority: Bool, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let secrets else { return }
        var ring = secrets.ring
        ring.createKeyset(
            authorities: hasNewAuthority ? [secrets.cipher.random(Keyset.authorityBytes)] : secrets.authorities,
            dataKey: secrets.sealing, nowMs: clock.milliseconds(monotonicMs: now.milliseconds))
        learn(ring, now: now, into: &effects, &out)
    }

    /// Revokes a key, and propagates that to the peers.
    package mutating func drop(
        _ key: ClusterKey.ID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard var ring = secrets?.ring else { return }
        ring.drop(key)
        learn(ring, now: now, into: &effects, &out)
    }

    /// Whether a key has been dropped since the last call of `confirmDrops`.
    package var hasUnconfirmedDrops: Bool { seal?.hasUnconfirmedDrops == true && secrets?.trial == nil }

    /// Records that a majority supports the drops so far. From now on, nodes that depend on those keys are locked out.
    package mutating func confirmDrops() { seal?.confirmDrops() }

    /// Adopts newly derived keys after those of the parent cluster have changed, or the keys that end a trial.
    package mutating func follow(_ ring: KeyRing, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        // Merging could not undo the drops of a trial.
        if secrets?.trial != nil, !ring.live.isEmpty {
            secrets?.trial = nil
            secrets?.ring = KeyRing()
        }
        learn(ring, now: now, into: &effects, &out)
    }

    /// Sets whether peers without a key are accepted.
    package mutating func setKeyOptional(_ isOptional: Bool, into effects: inout [Effect]) {
        guard let secrets, secrets.isOptional != isOptional else { return }
        self.secrets?.isOptional = isOptional
        if let secrets = self.secrets { effects.append(.keys(secrets)) }
    }

    /// Whether the key of a link was dropped. False for a link without a key.
    func isDropped(_ key: ClusterKey.ID?) -> Bool { key.flatMap { secrets?.ring[$0] }?.isDropped ?? false }

    /// Whether keys may be sent to a peer on a link.
    private func mayHaveKeys(_ peer: ReplicaID, on link: LinkID) -> Bool {
        holders.linkKeys[link] != nil && secrets?.ring.evicted.contains(peer) == false
    }

    mutating func sendKeys(
        to peer: ReplicaID, on link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let secrets, let seal, mayHaveKeys(peer, on: link) else { return }
        let start = Frame.begin(.keys, into: &out)
        out.append(littleEndian: seal.salt.first)
        out.append(littleEndian: seal.salt.last)
        out.append(varint: seal.counter(at: now))
        secrets.sharedRing.encode(into: &out)
        if sharesKeyset {
            secrets.ring.encodeKeyset(into: &out)
            secrets.ring.keyset?.cutoff?.encode(into: &out)
        }
        effects.append(.write(link, Frame.end(start, into: &out)))
    }

    mutating func receiveKeys(
        _ cursor: ByteCursor, _ bytes: RawSpan, from peer: ReplicaID, on link: LinkID, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) throws(DecodeError) {
        guard let secrets, holders.linkKeys[link] != nil else { return }
        var cursor = cursor
        let salt = DatagramSalt(first: try cursor.u64(bytes), last: try cursor.u32(bytes))
        seal?.introduce(salt, after: try cursor.varint(bytes), now: now)
        var theirs = try KeyRing(&cursor, bytes)
        if cursor.remaining > 0 { try theirs.decodeKeyset(&cursor, bytes) }
        try theirs.decodeCutoff(&cursor, bytes)
        // A damaged key keeps its id. If it counted, dropping the older keys would cut the peer off.
        let differing = secrets.ring.live.filter { own in
            !secrets.isDerived && theirs[own.id].map { !$0.isDropped && $0.secret != own.secret } == true
        }.map(\.id)
        let held = theirs.live.map(\.id).filter { !differing.contains($0) }
        if holders.keys.updateValue(held, forKey: peer) != held, let id = differing.first {
            let name = membership.member(peer)?.name ?? "\(peer)"
            let advice = "stop the node with the damaged key, and give it the file `keys` of another member"
            effects.append(.log(.error, "the key \(id) differs between this node and \(name); \(advice)"))
        }
        if !secrets.isDerived, let trial = secrets.trial, endsTrial(trial, theirs) {
            var accepted = KeyRing(secrets.ring.keys.filter { trial.stored[$0.id] == nil })
            accepted.merge(theirs)
            follow(trial.adopting(accepted), now: now, into: &effects, &out)
        } else if !secrets.isDerived {
            learn(theirs, now: now, into: &effects, &out)
        }
        chooseKey(into: &effects)
    }

    /// Generates a new salt, from which this node's datagram encryption key is derived, and sends it to the linked
    /// peers.
    mutating func renewSalt(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        seal?.renew()
        for link in mesh.linkIDs {
            if let peer = mesh.peer(on: link) { sendKeys(to: peer, on: link, now: now, into: &effects, &out) }
        }
    }

    /// If a tick is late by more than this many milliseconds, the process was suspended, and may have been cloned.
    static let stallMs: UInt64 = 1_000

    private mutating func learn(
        _ theirs: KeyRing, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard var secrets, secrets.ring.merge(theirs) else { return }
        secrets.ring.prepareContents(secrets.cipher)
        guard !secrets.ring.live.isEmpty else {
            return effects.append(
                .log(.error, "ignoring a key update from a peer that would drop all keys of this node"))
        }
        let hasOtherKeys = self.secrets?.ring.keys != secrets.ring.keys
        self.secrets = secrets
        if secrets.ring[secrets.sealing]?.isDropped ?? true { self.secrets?.sealing = secrets.ring.live[0].id }
        let names = secrets.ring.live.map { "\($0.id)" }.joined(separator: ", ")
        if hasOtherKeys { effects.append(.log(.info, "the cluster's keys are now \(names)")) }
        for link in mesh.linkIDs {
            if let peer = mesh.peer(on: link) { sendKeys(to: peer, on: link, now: now, into: &effects, &out) }
            // Close a link whose key was revoked. Queued frames are still sent, but nothing more is read, because an
            // evicted member could otherwise add a key of its own.
            if isDropped(holders.linkKeys[link]) { mesh.close(link, now: now, into: &meshEffects) }
        }
        chooseKey(into: &effects, hasChanged: true)
        flush(now: now, into: &effects, &out)
    }

    /// False for a node that is cut off from its peers, or has yet to join them.
    private var isOnlyMember: Bool { roster.members.count == 1 && !others.hasAbsent }

    /// Switches encryption to the newest key that all linked peers have.
    mutating func chooseKey(into effects: inout [Effect], hasChanged: Bool = false) {
        guard let secrets else { return }
        let live = secrets.ring.live
        let peers = mesh.linkedPeers
        let common = live.first { key in peers.allSatisfy { holders.keys[$0]?.contains(key.id) ?? false } }
        let now = live.firstIndex { $0.id == secrets.sealing } ?? live.count
        // Never return to an older key, so that a member that missed the rotation cannot undo it.
        let isNewer = common.map { key in live[..<now].contains(key) } ?? false
        if let common, isNewer, !peers.isEmpty || isOnlyMember {
            self.secrets?.sealing = common.id
            effects.append(.log(.info, "all linked peers have the key \(common.id), which is used from now on"))
        } else if !hasChanged {
            return
        }
        guard let secrets = self.secrets else { return }
        seal?.use(secrets.ring.ordered, sealing: secrets.sealing)
        isLockedOut = seal?.isLockedOut ?? false
        effects.append(.keys(secrets))
    }

    /// Old keys are revoked once this many consecutive checks have found that every member has the newer key. A check
    /// runs once a minute.
    private static let checksBeforeDropping = 10

    /// Drops keys that were replaced long ago, once every cluster member has the newer key.
    ///
    /// This locks out any member that lacks it, so one check is not enough: a node that has just started may not know
    /// the roster. A member counts only if it has listed the key over a link.
    mutating func dropOldKeys(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard let secrets, !secrets.isDerived, now >= holders.nextCheck else { return }
        holders.nextCheck = now.advanced(milliseconds: 60_000)
        let (live, others) = (secrets.ring.live, roster.members.filter { $0.replica != membership.me.replica })
        guard !membership.me.isPending else { return }
        guard let sealing = secrets.ring[secrets.sealing], live.count > 1, !others.isEmpty,
            sealing.createdMs + membership.limits.forgetAfterMs < clock.milliseconds(monotonicMs: now.milliseconds),
            others.allSatisfy({ holders.keys[$0.replica]?.contains(sealing.id) == true })
        else { return holders.passedChecks = 0 }
        holders.passedChecks += 1
        guard holders.passedChecks >= Self.checksBeforeDropping else { return }
        holders.passedChecks = 0
        var ring = secrets.ring
        for key in live where (key.createdMs, key.id) < (sealing.createdMs, sealing.id) { ring.drop(key.id) }
        learn(ring, now: now, into: &effects, &out)
    }

    // MARK: - Datagrams

    /// Decrypts a datagram if the cluster has keys, and passes it to membership.
    mutating func receiveDatagram(
        _ bytes: RawSpan, from: Address, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let isOpen = DatagramSeal.isOpen(bytes)
        guard seal != nil, !isOpen || secrets?.isOptional != true else {
            return forwardToMembership(.datagram(from: from), bytes, now: now, into: &effects, &out)
        }
        guard !isOpen else {
            seal?.counters.open += 1
            return
        }
        switch seal!.open(bytes, from: from, now: now) {
        case .datagram(let text):
            forwardToMembership(.datagram(from: from), text.span.bytes, now: now, into: &effects, &out)
            seal!.endResponse()
        case .response(let response, let provesKey):
            let start = out.count
            out += response
            effects.append(.datagram(to: from, start..<out.count))
            // The peer sent an authentication challenge, so it has a cluster key but discarded this node's last
            // datagram. Open a link in case the nodes have not met, and repeat any pending ping.
            guard provesKey else { break }
            meet(from, now: now)
            forwardToMembership(.unread(at: from), RawSpan(), now: now, into: &effects, &out)
        // The datagram came from this node, so a seed may be its own address. Dial it to confirm that with a handshake.
        case .own: mesh.visit(from, isSeed: false, now: now, into: &meshEffects)
        case .nothing: isLockedOut = seal!.isLockedOut
        }
    }

    /// Sends a datagram in its wire form. It is encrypted, unless keys are optional and the receiver has none.
    mutating func sendDatagram(
        _ datagram: RawSpan, to address: Address, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let isOpen = secrets?.isOptional == true && !hasKeys(at: address)
        guard seal != nil, !isOpen else {
            let start = out.count
            out.append(copying: datagram)
            return effects.append(.datagram(to: address, start..<out.count))
        }
        let isAway = !membership.isPresent(at: address)
        let copies = seal!.seal(datagram, to: address, isAway: isAway, now: now, into: &out)
        for copy in copies { effects.append(.datagram(to: address, copy)) }
    }

    /// Whether the member at an address has reported its keys.
    private func hasKeys(at address: Address) -> Bool {
        holders.keys.keys.contains { membership.member($0)?.gossip == address }
    }
}
