import CRDT

/// Seals the datagrams of this node, and opens those of its peers. A datagram that was changed, sealed under another key, or
/// sent again by somebody who recorded it, never reaches `Membership`.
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
/// Under each salt, each counter is accepted once (`ReplayWindow`). An unknown salt may belong to a recording. So its sender
/// is asked to prove that it is there: it has to send back what a `challenge` to its address contained. The challenge is
/// not stored here, but computed again. Peers that are linked tell each other their salts over the link.
///
/// A datagram that was recorded and withheld has an unused counter, and could bring back a member that is long gone. So one
/// that is more than three probe intervals late is not read either, and its sender is challenged like an unknown one.
///
/// A node that was away during an eviction has only dropped keys, so no link can tell it. Its datagrams are answered with
/// a *refusal*: 0x6b, the bytes 1 to 21 of the datagram, and 16 bytes of a MAC over these under `ClusterKey.content`,
/// which outlives the key.
package struct DatagramSeal: Sendable {
    /// Counts since the start.
    package struct Counters: Equatable, Sendable {
        /// Datagrams under a key that is not here, or changed.
        package var refused = 0
        /// Datagrams that came a second time, or too late.
        package var replayed = 0
        /// Senders with an unknown salt or a late datagram that were asked to prove themselves.
        package var challenged = 0
        /// Datagrams with unknown salts that were not looked at, because too many came.
        package var skipped = 0
        /// Datagrams without a seal.
        package var open = 0

        /// All zero.
        package init() {}
    }

    /// What came.
    enum Opened {
        /// A peer sent this datagram now.
        case datagram([UInt8])
        /// Send this back. `isProof`: the sender has not read what it was sent before.
        case answer([UInt8], isProof: Bool)
        /// The datagram is one of this node's own.
        case own
        /// Nothing that counts.
        case nothing
    }

    /// The bytes that a seal adds.
    package static let overhead = headBytes + 16
    /// The bytes before the text.
    package static let headBytes = 22
    /// The most senders known. Of more, the one that was silent for longest has to prove itself again.
    static let mostSenders = 4_096
    /// Datagrams with unknown salts that are looked at in one second: each costs a new key, which takes microseconds.
    static let strangersPerSecond = 200

    private enum Kind: UInt8 { case datagram = 0x68, challenge, proof, refusal }

    private struct Sender: Sendable {
        var window: ReplayWindow
        var keys: [(id: ClusterKey.ID, key: any SenderKey)] = []
        var heardAt: Instant
    }

    /// What links tell peers.
    package private(set) var salt: DatagramSalt
    /// The counts so far.
    package internal(set) var counters = Counters()

    private let cipher: any DatagramCipher
    private var keys: [ClusterKey] = []
    private var droppedKeys: [ClusterKey] = []
    /// The keys that are in use here, and that a peer has dropped.
    private var refusedKeys: Set<ClusterKey.ID> = []
    /// The key for datagrams that answer nothing.
    private var sealing: ClusterKey.ID
    private var own: [(id: ClusterKey.ID, key: any SenderKey)] = []
    /// The counter of the last datagram.
    private var lastCounter: UInt64 = 0
    /// The number of datagrams under this salt.
    private var sealed: UInt64 = 0
    /// The longest that a datagram may be on its way, in milliseconds.
    private let maxDelayMs: UInt64
    private var senders: [DatagramSalt: Sender] = [:]
    private var strangers: (second: UInt64, count: Int) = (0, 0)
    /// Only this node can compute its challenges.
    private let challengeSecret: [UInt8]
    /// While a datagram is handled: its sender gets the answers under the key that it used, as it may have no other.
    private var answering: (to: Address, under: ClusterKey.ID)?

    init(_ cipher: any DatagramCipher, _ keys: [ClusterKey], sealing: ClusterKey.ID, profile: Profile) {
        (self.cipher, self.sealing, maxDelayMs) = (cipher, sealing, profile.probeIntervalMs * 3)
        challengeSecret = cipher.random(32)
        salt = Self.newSalt(cipher)
        use(keys, sealing: sealing)
    }

    /// Whether peers have dropped every key of this node.
    package var isLockedOut: Bool { !refusedKeys.isEmpty && keys.allSatisfy { refusedKeys.contains($0.id) } }

    private static func newSalt(_ cipher: any DatagramCipher) -> DatagramSalt {
        while true {
            let bytes = cipher.random(12)
            let first = bytes[..<8].reversed().reduce(UInt64(0)) { $0 << 8 | UInt64($1) }
            let last = bytes[8...].reversed().reduce(UInt32(0)) { $0 << 8 | UInt32($1) }
            // Datagrams without a seal are told by these two bytes (`isOpen`).
            if first >> 16 & 0xffff != UInt64(Datagram.magic) { return DatagramSalt(first: first, last: last) }
        }
    }

    /// Whether a datagram has no seal.
    static func isOpen(_ bytes: RawSpan) -> Bool {
        bytes.byteCount >= 6
            && bytes.unsafeLoadUnaligned(fromByteOffset: 4, as: UInt16.self) == Datagram.magic.littleEndian
    }

    /// Uses these keys from now on, and refuses the dropped ones among them.
    mutating func use(_ all: [ClusterKey], sealing: ClusterKey.ID) {
        let keys = all.filter { !$0.isDropped }
        (self.keys, droppedKeys, self.sealing) = (keys, all.filter { $0.isDropped && !$0.content.isEmpty }, sealing)
        func isLive(_ id: ClusterKey.ID) -> Bool { keys.contains { $0.id == id } }
        own.removeAll { !isLive($0.id) }
        for salt in senders.keys { senders[salt]?.keys.removeAll { !isLive($0.id) } }
    }

    /// Draws a new salt. After a long pause this process may be a copy of another one that goes on, too: a machine that was
    /// resumed from a snapshot.
    mutating func renew() {
        (salt, sealed, own) = (Self.newSalt(cipher), 0, [])
    }

    /// The current counter. All later datagrams have higher ones.
    func counter(at now: Instant) -> UInt64 { max(lastCounter, now.microseconds) }

    /// A linked peer has told its salt and its current counter.
    mutating func introduce(_ salt: DatagramSalt, after counter: UInt64, now: Instant) {
        if senders[salt] == nil, salt != self.salt { add(salt, after: counter, now: now) }
    }

    private mutating func add(_ salt: DatagramSalt, after counter: UInt64, now: Instant) {
        if senders.count >= Self.mostSenders,
            let silent = senders.min(by: { ($0.value.heardAt, $0.key) < ($1.value.heardAt, $1.key) })
        {
            senders[silent.key] = nil
        }
        senders[salt] = Sender(window: ReplayWindow(after: counter, now: now), heardAt: now)
    }

    /// Where the answers to the datagram at hand go; nil when it is handled.
    mutating func endAnswer() { answering = nil }

    // MARK: - Sealing

    /// Appends a sealed datagram. Who is away may have only an old key: for such a receiver, any of the keys is used.
    mutating func seal(_ text: RawSpan, to address: Address, isAway: Bool, now: Instant, into out: inout [UInt8]) {
        var key = sealing
        if let answering, answering.to == address {
            key = answering.under
        } else if isAway {
            key = keys[Int(XXH64.avalanche(salt.first &+ sealed) % UInt64(keys.count))].id
        }
        seal(.datagram, text, under: key, now: now, into: &out)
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

    /// Opens a datagram that came from an address.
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
            if salt == self.salt, mayLook(now) { noteRefusal(bytes) }
            return .nothing
        }
        guard salt != self.salt else { return .own }
        let isKnown = senders[salt] != nil
        if isKnown {
            guard senders[salt]!.window.isNew(counter) else {
                counters.replayed += 1
                return .nothing
            }
        } else if !mayLook(now) {
            counters.skipped += 1
            return .nothing
        }
        guard let (id, key, text) = decrypt(bytes, salt, counter) else {
            counters.refused += 1
            let mark = bytes.unsafeLoad(fromByteOffset: 1, as: UInt8.self)
            let dropped = droppedKeys.filter { UInt8(truncatingIfNeeded: $0.id.rawValue) == mark }
            guard !dropped.isEmpty, !isKnown || mayLook(now) else { return .nothing }
            return .answer(refusal(of: bytes, under: dropped[Int(counter % UInt64(dropped.count))]), isProof: false)
        }
        if isKnown { accept(salt, counter, id, key, now: now) }
        let isRecent = senders[salt].map { $0.window.delayMs(of: counter, now: now) <= maxDelayMs } ?? false
        let period = now.milliseconds / maxDelayMs
        switch kind {
        case .refusal: return .nothing
        case .datagram where isRecent:
            answering = (from, id)
            return .datagram(text)
        case .datagram:
            counters.challenged += 1
            let text = challenge(salt, from, period: period)
            return .answer(answer(.challenge, text, under: id, now: now), isProof: false)
        case .challenge:
            return .answer(answer(.proof, text, under: id, now: now), isProof: true)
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
        let head = [Kind.refusal.rawValue] + datagram.extracting(1..<Self.headBytes).withUnsafeBytes { Array($0) }
        return head + cipher.mac(key.content, head).prefix(16)
    }

    private mutating func noteRefusal(_ bytes: RawSpan) {
        let received = bytes.withUnsafeBytes { Array($0) }
        for key in keys where !key.content.isEmpty {
            // Takes the same time wherever the two differ.
            let difference = zip(refusal(of: bytes, under: key), received).reduce(0) { $0 | ($1.0 ^ $1.1) }
            if difference == 0 { refusedKeys.insert(key.id) }
        }
    }

    private mutating func mayLook(_ now: Instant) -> Bool {
        let second = now.milliseconds / 1_000
        if strangers.second != second { strangers = (second, 0) }
        strangers.count += 1
        return strangers.count <= Self.strangersPerSecond
    }

    /// Tries the keys whose ids fit.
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
        senders[salt]?.heardAt = now
        if senders[salt]?.keys.contains(where: { $0.id == id }) == false { senders[salt]?.keys.append((id, key)) }
    }

    private mutating func answer(_ kind: Kind, _ text: [UInt8], under id: ClusterKey.ID, now: Instant) -> [UInt8] {
        var out: [UInt8] = []
        seal(kind, text.span.bytes, under: id, now: now, into: &out)
        return out
    }

    /// What a sender at this address has to send back. It changes with each period of `maxDelayMs`.
    private func challenge(_ salt: DatagramSalt, _ address: Address, period: UInt64) -> [UInt8] {
        var message: [UInt8] = []
        message.append(littleEndian: salt.first)
        message.append(littleEndian: salt.last)
        address.encode(into: &message)
        message.append(littleEndian: period)
        return cipher.mac(challengeSecret, message)
    }
}
