import CRDT

/// Authenticated encryption for datagrams, with replay protection. A datagram that was modified, encrypted under
/// another key or replayed never reaches `Membership`.
///
/// | bytes | |
/// |---|---|
/// | 1 | 0x68 for a datagram, 0x69 for a challenge, 0x6a for a proof |
/// | 1 | the lowest byte of the key's id |
/// | 12 | the sender's salt |
/// | 8 | the counter: the sender's monotonic time in microseconds, and higher in each datagram |
/// | … | the text, encrypted with AES-256-GCM; the bytes before it are authenticated, too |
/// | 16 | the tag |
///
/// Under each salt, each counter is accepted once (`ReplayWindow`). An unknown salt may come from a replay, so its
/// sender must show that it is live by echoing a `challenge` sent to its address. Challenges are recomputed instead of
/// stored. Linked peers skip this, because they exchange their salts over the link.
///
/// A datagram that was recorded and withheld has an unused counter, and could bring back a member that is long gone. So
/// one that is more than three probe intervals late is discarded too, and its sender is challenged like an unknown one.
///
/// A node that was away during an eviction shares no live key with its peers, so it cannot open a link to find that
/// out. Peers respond to its datagrams under a dropped key with a *refusal*: 0x6b, the bytes 1 to 21 of the datagram,
/// the ids of their live keys (4 bytes each), and 16 bytes of a MAC over all these under `ClusterKey.content`, which
/// outlives the key. The ids are needed because a peer cannot refuse a key that was created while the node was away.
/// A refusal counts only under a key that is live at the receiver, since an evicted machine knows the dropped ones.
/// It is sent only for a drop that a majority has confirmed, so that a minority cannot lock out the other members.
package struct DatagramSeal: Sendable {
    /// Cumulative counters, for metrics.
    package struct Counters: Equatable, Sendable {
        /// Datagrams that were malformed or failed authentication.
        package var refused = 0
        /// Replayed datagrams, and invalid or expired responses to challenges.
        package var replayed = 0
        /// Challenges sent because of an unknown salt or a late datagram.
        package var challenged = 0
        /// Datagrams with unknown salts that the rate limit discarded.
        package var skipped = 0
        /// Unencrypted datagrams that were discarded.
        package var open = 0

        package init() {}
    }

    enum Opened {
        /// The plaintext of an authentic, recent datagram.
        case datagram([UInt8])
        /// Send these bytes back to the sender. `provesKey` is true if they are the response to its authentication
        /// challenge, which implies that it discarded this node's previous datagram.
        case response([UInt8], provesKey: Bool)
        /// The datagram is one of this node's own.
        case own
        /// There is nothing to deliver or to send.
        case nothing
    }

    /// The size of the header and the authentication tag together.
    package static let overhead = headBytes + 16
    /// The size of the header.
    package static let headBytes = 22
    /// The maximum number of known senders. Above it, the least recently active one is evicted and must pass a
    /// challenge again.
    static let maximumSenders = 4_096
    /// A sender is also evicted after a silence of this length, because each restart of a peer leaves one behind.
    static let forgetsSendersAfterMs: UInt64 = 86_400_000
    /// The rate limit for datagrams from unknown senders, that is, with an unknown salt. Each one requires a key
    /// derivation, which takes microseconds.
    static let unknownSaltsPerSecond = 200

    private enum Kind: UInt8 { case datagram = 0x68, challenge, proof, refusal }

    private struct Sender: Sendable {
        var window: ReplayWindow
        var keys: [(id: ClusterKey.ID, key: any SenderKey)] = []
        var lastReceivedAt: Instant
    }

    /// The random value from which, with a cluster key, this process derives its encryption key. Peers also receive it
    /// over their links.
    package private(set) var salt: DatagramSalt
    package internal(set) var counters = Counters()

    private let cipher: any DatagramCipher
    private var keys: [ClusterKey] = []
    private var droppedKeys: [ClusterKey] = []
    /// The dropped keys that this node refuses. Datagrams under the other dropped keys get no response.
    private var confirmedDrops: Set<ClusterKey.ID> = []
    /// For each key that a peer has reported as dropped: the live keys of that peer.
    private var refusals: [ClusterKey.ID: [ClusterKey.ID]] = [:]
    /// The key for datagrams that are not responses.
    private var sealing: ClusterKey.ID
    private var own: [(id: ClusterKey.ID, key: any SenderKey)] = []
    /// The counter of the last datagram.
    private var lastCounter: UInt64 = 0
    /// The number of datagrams encrypted since the salt was last changed.
    private var sealed: UInt64 = 0
    /// The maximum transit time of a datagram.
    private let maxDelayMs: UInt64
    private var senders: [DatagramSalt: Sender] = [:]
    private var unknownSalts: (second: UInt64, count: Int) = (0, 0)
    /// The MAC key for challenges, which never leaves this process.
    private let challengeSecret: [UInt8]
    /// Set while a datagram is being handled. Responses use the same key as that datagram, because its sender may have
    /// no other.
    private var responding: (to: Address, under: ClusterKey.ID)?

    init(_ cipher: any DatagramCipher, _ keys: [ClusterKey], sealing: ClusterKey.ID, profile: Profile) {
        (self.cipher, self.sealing, maxDelayMs) = (cipher, sealing, profile.probeIntervalMs * 3)
        challengeSecret = cipher.random(32)
        salt = Self.newSalt(cipher)
        use(keys, sealing: sealing)
    }

    /// Whether a peer has dropped a key that this node still uses, and accepts none of its other keys.
    package var isLockedOut: Bool {
        keys.contains { refused in
            guard let accepted = refusals[refused.id] else { return false }
            return !keys.contains { accepted.contains($0.id) }
        }
    }

    var hasUnconfirmedDrops: Bool { droppedKeys.contains { !confirmedDrops.contains($0.id) } }

    /// Starts to refuse the keys that have been dropped so far.
    package mutating func confirmDrops() { confirmedDrops = Set(droppedKeys.map(\.id)) }

    private static func newSalt(_ cipher: any DatagramCipher) -> DatagramSalt {
        while true {
            let bytes = cipher.random(12)
            let first = bytes[..<8].reversed().reduce(UInt64(0)) { $0 << 8 | UInt64($1) }
            let last = bytes[8...].reversed().reduce(UInt32(0)) { $0 << 8 | UInt32($1) }
            // Retry if the salt would put the magic number of unencrypted datagrams at the same offset in the header,
            // because receivers would then mistake encrypted datagrams for unencrypted ones (`isOpen`).
            if first >> 16 & 0xffff != UInt64(Datagram.magic) { return DatagramSalt(first: first, last: last) }
        }
    }

    /// Whether a datagram is unencrypted.
    static func isOpen(_ bytes: RawSpan) -> Bool {
        bytes.byteCount >= 6
            && bytes.unsafeLoadUnaligned(fromByteOffset: 4, as: UInt16.self) == Datagram.magic.littleEndian
    }

    /// Replaces the key set. `all` includes revoked keys, so that a node that still uses one can be notified of the
    /// revocation.
    mutating func use(_ all: [ClusterKey], sealing: ClusterKey.ID) {
        let keys = all.filter { !$0.isDropped }
        (self.keys, droppedKeys, self.sealing) = (keys, all.filter { $0.isDropped && !$0.content.isEmpty }, sealing)
        func isLive(_ id: ClusterKey.ID) -> Bool { keys.contains { $0.id == id } }
        own.removeAll { !isLive($0.id) }
        for salt in senders.keys { senders[salt]?.keys.removeAll { !isLive($0.id) } }
    }

    /// Generates a new salt. Call it after a long pause, because a machine resumed from a snapshot may be a clone of a
    /// running process.
    mutating func renew() {
        (salt, sealed, own) = (Self.newSalt(cipher), 0, [])
    }

    /// The current counter. All later datagrams have higher ones.
    func counter(at now: Instant) -> UInt64 { max(lastCounter, now.microseconds) }

    /// Registers a peer's encryption salt and replay counter, which arrived over its authenticated link. Its datagrams
    /// are then accepted without a challenge.
    mutating func introduce(_ salt: DatagramSalt, after counter: UInt64, now: Instant) {
        if senders[salt] == nil, salt != self.salt { add(salt, after: counter, now: now) }
    }

    private mutating func add(_ salt: DatagramSalt, after counter: UInt64, now: Instant) {
        let expired = senders.filter {
            $0.value.lastReceivedAt.advanced(milliseconds: Self.forgetsSendersAfterMs) < now
        }
        for salt in expired.keys { senders[salt] = nil }
        if senders.count >= Self.maximumSenders,
            let silent = senders.min(by: { ($0.value.lastReceivedAt, $0.key) < ($1.value.lastReceivedAt, $1.key) })
        {
            senders[silent.key] = nil
        }
        senders[salt] = Sender(window: ReplayWindow(after: counter, now: now), lastReceivedAt: now)
    }

    /// Marks the end of handling an incoming datagram. Later datagrams to its sender no longer count as responses,
    /// which reuse its key.
    mutating func endResponse() { responding = nil }

    // MARK: - Sealing

    /// Appends an encrypted datagram, and returns the range of each copy. With `isAway`, the receiver has been down and
    /// may have missed a key rotation, so there is one copy for each valid key.
    @discardableResult
    mutating func seal(
        _ text: RawSpan, to address: Address, isAway: Bool, now: Instant, into out: inout [UInt8]
    ) -> [Range<Int>] {
        var ids = [sealing]
        if let responding, responding.to == address {
            ids = [responding.under]
        } else if isAway {
            ids = keys.map(\.id)
        }
        var copies: [Range<Int>] = []
        for id in ids {
            let start = out.count
            seal(.datagram, text, under: id, now: now, into: &out)
            copies.append(start..<out.count)
        }
        return copies
    }

    private mutating func seal(
        _ kind: Kind, _ text: RawSpan, under id: ClusterKey.ID, now: Instant, into out: inout [UInt8]
    ) {
        // AES-GCM is safe for 2³² messages under one key.
        if sealed >= 1 << 32 { renew() }
        sealed += 1
        lastCounter = counter(at: now) + 1
        let start = out.count
        out.append(kind.rawValue)
        out.append(UInt8(truncatingIfNeeded: id.rawValue))
        out.append(littleEndian: salt.first)
        out.append(littleEndian: salt.last)
        out.append(littleEndian: lastCounter)
        out.append(copying: text)
        ownKey(id).seal(&out, from: start, counter: lastCounter)
    }

    private mutating func ownKey(_ id: ClusterKey.ID) -> any SenderKey {
        if let known = own.first(where: { $0.id == id }) { return known.key }
        let secret = (keys.first { $0.id == id } ?? keys[0]).secret
        let key = cipher.senderKey(secret, salt: salt)
        own.append((id, key))
        return key
    }

    // MARK: - Opening

    /// Authenticates and decrypts a received datagram, and checks it for replay.
    mutating func open(_ bytes: RawSpan, from: Address, now: Instant) -> Opened {
        guard bytes.byteCount >= Self.overhead, let kind = Kind(rawValue: bytes.unsafeLoad(as: UInt8.self)) else {
            counters.refused += 1
            return .nothing
        }
        let salt = DatagramSalt(
            first: UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 2, as: UInt64.self)),
            last: UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 10, as: UInt32.self)))
        let counter = UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 14, as: UInt64.self))
        if kind == .refusal {
            if salt == self.salt, admitsUnknownSalt(now) { noteRefusal(bytes) }
            return .nothing
        }
        guard salt != self.salt else { return .own }
        let isKnown = senders[salt] != nil
        if isKnown {
            guard senders[salt]!.window.isNew(counter) else {
                counters.replayed += 1
                return .nothing
            }
        } else if !admitsUnknownSalt(now) {
            counters.skipped += 1
            return .nothing
        }
        guard let (id, key, text) = decrypt(bytes, salt, counter) else {
            counters.refused += 1
            let mark = bytes.unsafeLoad(fromByteOffset: 1, as: UInt8.self)
            let dropped = droppedKeys.filter { key in
                UInt8(truncatingIfNeeded: key.id.rawValue) == mark && confirmedDrops.contains(key.id)
            }
            guard !dropped.isEmpty, !isKnown || admitsUnknownSalt(now) else { return .nothing }
            let reply = refusal(of: bytes, under: dropped[Int(counter % UInt64(dropped.count))])
            // The source address may be forged, so never amplify. The shortest real datagram has space for 11 ids.
            return reply.count <= bytes.byteCount ? .response(reply, provesKey: false) : .nothing
        }
        if isKnown { accept(salt, counter, id, key, now: now) }
        let isRecent = senders[salt].map { $0.window.delayMs(of: counter, now: now) <= maxDelayMs } ?? false
        let period = now.milliseconds / maxDelayMs
        switch kind {
        case .refusal: return .nothing
        case .datagram where isRecent:
            responding = (from, id)
            return .datagram(text)
        case .datagram:
            counters.challenged += 1
            let text = challenge(salt, from, period: period)
            return .response(response(.challenge, text, under: id, now: now), provesKey: false)
        case .challenge:
            return .response(response(.proof, text, under: id, now: now), provesKey: true)
        case .proof:
            guard [period, max(period, 1) - 1].contains(where: { challenge(salt, from, period: $0) == text }) else {
                counters.replayed += 1
                return .nothing
            }
            senders[salt]?.window.restart(after: counter, now: now)
            if !isKnown { add(salt, after: counter, now: now) }
            return .nothing
        }
    }

    private func refusal(of datagram: RawSpan, under key: ClusterKey) -> [UInt8] {
        var body = [Kind.refusal.rawValue] + datagram.extracting(1..<Self.headBytes).withUnsafeBytes { Array($0) }
        for live in keys { body.append(littleEndian: live.id.rawValue) }
        return body + cipher.mac(key.content, body).prefix(16)
    }

    private mutating func noteRefusal(_ bytes: RawSpan) {
        let received: [UInt8] = bytes.withUnsafeBytes { Array($0) }
        let body = Array(received.dropLast(16))
        for key in keys where !key.content.isEmpty {
            // Compare in constant time.
            let difference: UInt8 = zip(cipher.mac(key.content, body), received.suffix(16))
                .reduce(0) { $0 | ($1.0 ^ $1.1) }
            guard difference == 0 else { continue }
            var accepted: [ClusterKey.ID] = []
            for offset in stride(from: Self.headBytes, through: body.count - 4, by: 4) {
                let id = UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: offset, as: UInt32.self))
                accepted.append(ClusterKey.ID(id))
            }
            refusals[key.id] = accepted
        }
    }

    private mutating func admitsUnknownSalt(_ now: Instant) -> Bool {
        let second = now.milliseconds / 1_000
        if unknownSalts.second != second { unknownSalts = (second, 0) }
        unknownSalts.count += 1
        return unknownSalts.count <= Self.unknownSaltsPerSecond
    }

    /// Tries each live key whose id matches the byte in the header.
    private func decrypt(
        _ bytes: RawSpan, _ salt: DatagramSalt, _ counter: UInt64
    ) -> (ClusterKey.ID, any SenderKey, [UInt8])? {
        let mark = bytes.unsafeLoad(fromByteOffset: 1, as: UInt8.self)
        for key in keys where UInt8(truncatingIfNeeded: key.id.rawValue) == mark {
            let known = senders[salt]?.keys.first { $0.id == key.id }?.key
            let senderKey = known ?? cipher.senderKey(key.secret, salt: salt)
            if let text = senderKey.open(bytes, counter: counter) { return (key.id, senderKey, text) }
        }
        return nil
    }

    private mutating func accept(
        _ salt: DatagramSalt, _ counter: UInt64, _ id: ClusterKey.ID, _ key: any SenderKey, now: Instant
    ) {
        senders[salt]?.window.note(counter, now: now)
        senders[salt]?.lastReceivedAt = now
        if senders[salt]?.keys.contains(where: { $0.id == id }) == false { senders[salt]?.keys.append((id, key)) }
    }

    private mutating func response(_ kind: Kind, _ text: [UInt8], under id: ClusterKey.ID, now: Instant) -> [UInt8] {
        var out: [UInt8] = []
        seal(kind, text.span.bytes, under: id, now: now, into: &out)
        return out
    }

    /// Computes the value that a sender at this address must echo to show that its datagrams are not replayed. It
    /// changes every `maxDelayMs`.
    private func challenge(_ salt: DatagramSalt, _ address: Address, period: UInt64) -> [UInt8] {
        var message: [UInt8] = []
        message.append(littleEndian: salt.first)
        message.append(littleEndian: salt.last)
        address.encode(into: &message)
        message.append(littleEndian: period)
        return cipher.mac(challengeSecret, message)
    }
}
