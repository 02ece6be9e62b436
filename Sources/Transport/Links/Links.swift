import Glibc

/// TCP connections that carry frames: four bytes of length, little-endian, then the bytes.
///
/// The frames of a turn leave at its end, with one system call for each link.
public final class Links: EventHandler, LoopObserver {
    private let loop: EventLoop
    private unowned let handler: any LinksHandler
    private let settings: LinkSettings
    private var links: [Link?] = []
    private var freeSlots: [Int] = []
    private var serial: UInt64 = 0
    private var listener: Listener?
    private var inbound = 0
    /// Connections of others that have not proven yet that they have a key.
    private var handshakes = 0
    /// Connections in this second, by host.
    private var recent: (second: UInt64, counts: [SocketAddress: Int]) = (0, [:])
    private var dirty: [Int] = []
    private var dead: [Int] = []
    private var timed = 0
    private let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 64)
    private let plaintextBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)
    private var counts = LinkCounters()

    /// What the other end of a link must prove; nil if anybody may open one.
    public var security: LinkSecurity?

    /// Addresses that this process cannot reach, to try a network partition without one: a link that was or is dialled
    /// to them stays silent in both directions, and its bytes wait.
    public var cutOff: Set<SocketAddress> = [] {
        didSet {
            for case let link? in links {
                watch(link)
                markDirty(link)
            }
        }
    }

    private final class Link {
        enum Phase { case dialling, handshake, open, hangingUp }
        let id: TransportLinkID
        let descriptor: Int32
        let remote: SocketAddress
        let dialled: SocketAddress?
        /// Whose keys are used to dial.
        let realm: String
        var phase: Phase
        var input = ByteBuffer()
        /// Frames that were not given to the system, nor to TLS.
        var output = ByteBuffer()
        /// Nil without TLS.
        var stream: LinkStream?
        /// How many keys were tried before this one.
        var keysTried = 0
        var isFull = false
        var isDirty = false
        var isDead = false
        /// Frames had to wait at the end of a turn, so the handler has to hear when they were sent.
        var owesDrained = false
        /// When to give up dialling or hanging up, in microseconds.
        var deadline = UInt64.max
        /// When frames were sent last, in microseconds, how many had been written by then, and the bytes of that batch.
        var lastFlush: (at: UInt64, framesOut: Int, bytes: Int) = (0, 0, 0)
        var framesIn = 0
        var framesOut = 0
        var bytesIn = 0
        var bytesOut = 0

        init(
            _ id: TransportLinkID, _ descriptor: Int32, remote: SocketAddress, dialled: SocketAddress?, realm: String,
            phase: Phase
        ) {
            self.id = id
            self.descriptor = descriptor
            self.remote = remote
            self.dialled = dialled
            self.realm = realm
            self.phase = phase
        }

        deinit { _ = Glibc.close(descriptor) }
    }

    /// Does not keep the handler alive.
    public init(_ loop: EventLoop, handler: any LinksHandler, settings: LinkSettings = LinkSettings()) {
        self.loop = loop
        self.handler = handler
        self.settings = settings
        loop.add(self)
    }

    deinit {
        readBuffer.deallocate()
        plaintextBuffer.deallocate()
    }

    /// What happened so far.
    public var counters: LinkCounters {
        var now = counts
        now.refused += listener?.errors ?? 0
        return now
    }

    /// The open links, by slot.
    public var traffic: [LinkTraffic] {
        links.compactMap { link in
            guard let link, link.phase == .open else { return nil }
            return LinkTraffic(
                id: link.id, framesIn: link.framesIn, framesOut: link.framesOut, bytesIn: link.bytesIn,
                bytesOut: link.bytesOut, unsentBytes: link.output.count)
        }
    }

    /// Accepts links at `address`. Returns it with the port that the system chose for port 0.
    @discardableResult
    public func listen(on address: SocketAddress, option: String = "--gossip") throws(SocketError) -> SocketAddress {
        let listener = try Listener(loop, on: address, option: option) { [unowned self] descriptor, remote in
            accept(descriptor, remote)
        }
        self.listener = listener
        return listener.address
    }

    private func accept(_ descriptor: consuming FileDescriptor, _ remote: SocketAddress?) {
        guard inbound < settings.inbound, let remote, silentCount(from: remote) < settings.silent else {
            counts.refused += 1
            return
        }
        if security != nil, !admitsHandshake(remote) {
            counts.refused += 1
            return
        }
        guard let link = add(descriptor, remote: remote, dialled: nil, phase: security == nil ? .open : .handshake)
        else {
            counts.refused += 1
            return
        }
        inbound += 1
        counts.open += 1
        guard let security else { return handler.linkOpened(link.id, dialled: nil, key: nil) }
        handshakes += 1
        startTimer(link, milliseconds: settings.handshakeMs)
        // Whoever needs no key shows by the first byte whether TLS begins.
        if !security.isOptional { link.stream = security.accept(link.descriptor) }
    }

    /// Whether somebody may begin to prove that it has a key. If too many do so at once, the oldest has to go: who has the
    /// key needs milliseconds.
    private func admitsHandshake(_ remote: SocketAddress) -> Bool {
        let second = loop.now / 1_000_000
        if recent.second != second { recent = (second, [:]) }
        let host = SocketAddress(high: remote.high, low: remote.low, port: 0)
        recent.counts[host, default: 0] += 1
        guard remote.isLoopback || recent.counts[host]! <= settings.handshakesPerSecond else { return false }
        if handshakes >= settings.handshakes {
            let waiting = links.compactMap(\.self).filter {
                $0.phase == .handshake && $0.dialled == nil && !$0.isDead
            }
            if let oldest = waiting.min(by: { $0.id < $1.id }) { markDead(oldest) }
        }
        return true
    }

    private func silentCount(from remote: SocketAddress) -> Int {
        links.count { link in
            guard let link, link.dialled == nil, link.framesIn == 0 else { return false }
            return link.remote.high == remote.high && link.remote.low == remote.low
        }
    }

    /// Whether bytes begin with a frame and not with text: the length of any first frame has a zero byte.
    static func isFrame(_ bytes: RawSpan) -> Bool {
        bytes.byteCount > 4 && bytes.unsafeLoad(fromByteOffset: 3, as: UInt8.self) == 0
    }

    private func add(
        _ descriptor: consuming FileDescriptor, remote: SocketAddress, dialled: SocketAddress?, realm: String = "",
        phase: Link.Phase
    ) -> Link? {
        Socket.setNoDelay(descriptor.raw)
        Socket.set(descriptor.raw, Int32(IPPROTO_TCP), TCP_USER_TIMEOUT, settings.unacknowledgedMs)
        Socket.set(descriptor.raw, SOL_SOCKET, SO_KEEPALIVE, 1)
        Socket.set(descriptor.raw, Int32(IPPROTO_TCP), TCP_KEEPIDLE, settings.keepAliveSeconds)
        Socket.set(descriptor.raw, Int32(IPPROTO_TCP), TCP_KEEPINTVL, 5)
        Socket.set(descriptor.raw, Int32(IPPROTO_TCP), TCP_KEEPCNT, 3)
        let slot: Int
        if let free = freeSlots.popLast() {
            slot = free
        } else {
            slot = links.count
            links.append(nil)
        }
        serial += 1
        let id = TransportLinkID(serial << 24 | UInt64(slot))
        let link = Link(id, descriptor.release(), remote: remote, dialled: dialled, realm: realm, phase: phase)
        do {
            try loop.register(link.descriptor, for: readiness(link), handler: self, token: UInt32(slot))
        } catch {
            freeSlots.append(slot)
            return nil
        }
        links[slot] = link
        return link
    }

    private func isCutOff(_ link: Link) -> Bool {
        guard !cutOff.isEmpty, let address = link.dialled else { return false }
        return cutOff.contains(address)
    }

    /// What the link's socket is watched for.
    private func readiness(_ link: Link) -> Readiness {
        if isCutOff(link) { return [] }
        if link.phase == .dialling { return .write }
        return link.isFull ? [.read, .write] : .read
    }

    private func watch(_ link: Link) { loop.watch(link.descriptor, for: readiness(link)) }

    private func slot(_ id: TransportLinkID) -> Int { Int(id.rawValue & 0xff_ffff) }

    private func link(_ id: TransportLinkID) -> Link? {
        let at = slot(id)
        guard at < links.count, let link = links[at], link.id == id else { return nil }
        return link
    }

    // MARK: What the owner asks

    /// Connects to `address` with the keys of a realm. `linkOpened` or `dialFailed` follows in a later turn.
    public func dial(_ address: SocketAddress, realm: String = "") { dial(address, realm, keysTried: 0) }

    private func dial(_ address: SocketAddress, _ realm: String, keysTried: Int) {
        let raw = socket(address.family, Int32(SOCK_STREAM.rawValue) | nonBlocking, 0)
        guard raw >= 0 else { return failedDials.append((address, realm)) }
        let descriptor = FileDescriptor(adopting: raw)
        let code = address.withSockaddr(family: address.family) { connect(raw, $0, $1) }
        guard code == 0 || errno == EINPROGRESS,
            let link = add(descriptor, remote: address, dialled: address, realm: realm, phase: .dialling)
        else { return failedDials.append((address, realm)) }
        link.keysTried = keysTried
        startTimer(link, milliseconds: settings.dialMs)
    }

    private func startTimer(_ link: Link, milliseconds: UInt64) {
        if link.deadline == .max { timed += 1 }
        link.deadline = loop.now + milliseconds * 1_000
    }

    /// The keys to dial with: those of the link's realm.
    private func keys(_ link: Link) -> [LinkKey] { security?.keys.filter { $0.realm == link.realm } ?? [] }

    private var failedDials: [(address: SocketAddress, realm: String)] = []

    /// The address of this end of a link: one at which the peer reaches this machine. Nil if the link is gone.
    public func localAddress(_ id: TransportLinkID) -> SocketAddress? {
        link(id).flatMap { SocketAddress.local(of: $0.descriptor) }
    }

    /// Writes one frame; ignored if the link is gone or hanging up. A frame above the limit closes the link, as the peer
    /// would do.
    public func write(_ id: TransportLinkID, _ body: RawSpan) {
        guard let link = link(id), link.phase == .open, !link.isDead else { return }
        guard body.byteCount <= settings.frameBytes else {
            counts.oversized += 1
            return markDead(link)
        }
        if link.output.count + body.byteCount > settings.unsentBytes {
            counts.overflowed += 1
            return markDead(link)
        }
        if link.output.isEmpty { link.output.reserve(min(link.lastFlush.bytes, Self.batch.bytes)) }
        withUnsafeBytes(of: UInt32(body.byteCount).littleEndian) { link.output.append($0) }
        link.output.append(body)
        counts.framesOut += 1
        link.framesOut += 1
        markDirty(link)
    }

    /// Unsent bytes of a link.
    public func unsentBytes(_ id: TransportLinkID) -> Int { link(id)?.output.count ?? 0 }

    /// Closes a link, with `flush` after sending its frames. `linkClosed` follows in both cases.
    public func hangUp(_ id: TransportLinkID, flush: Bool) {
        guard let link = link(id), link.phase == .open else { return }
        guard flush else { return markDead(link) }
        link.phase = .hangingUp
        startTimer(link, milliseconds: settings.hangUpMs)
        markDirty(link)
    }

    /// Uses these keys from now on, and closes links under other ones after sending their frames. With `isOptional`, links
    /// without a key are accepted, too.
    public func use(_ keys: [LinkKey], isOptional: Bool) {
        guard let security else { return }
        (security.keys, security.isOptional) = (keys, isOptional)
        for case let link? in links where !isAllowed(link) { hangUp(link.id, flush: true) }
    }

    /// Closes everything at once, without calls to the handler.
    public func shutDown() {
        listener?.close()
        listener = nil
        for slot in links.indices {
            guard let link = links[slot] else { continue }
            loop.deregister(link.descriptor)
            links[slot] = nil
        }
        dirty = []
        dead = []
        timed = 0
        (inbound, handshakes) = (0, 0)
        counts.open = 0
        loop.remove(self)
    }

    // MARK: The loop's side

    /// The latest time of the next turn.
    public var deadline: UInt64 {
        if !dirty.isEmpty || !dead.isEmpty || !failedDials.isEmpty { return 0 }
        if timed == 0 { return .max }
        return links.reduce(.max) { min($0, $1?.deadline ?? .max) }
    }

    /// A link's socket is ready.
    public func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let link = links[Int(token)] else { return }
        if link.phase == .dialling {
            dialled(link)
        } else {
            if readiness.contains(.write) { flush(link) }
            if !readiness.isDisjoint(with: [.read, .failed]), !link.isDead { read(link) }
        }
        if link.isDead { destroy(link) }
    }

    /// Sends the frames of this turn.
    public func endTurn(now: UInt64) {
        if timed > 0 {
            for case let link? in links where now >= link.deadline { markDead(link) }
        }
        var waiting: [Int] = []
        defer { dirty += waiting }
        for _ in 0..<8 where !dirty.isEmpty || !dead.isEmpty || !failedDials.isEmpty {
            let slots = dirty
            dirty.removeAll(keepingCapacity: true)
            for slot in slots {
                guard let link = links[slot], link.isDirty else { continue }
                if waitsForMore(link, now: now) {
                    waiting.append(slot)
                    continue
                }
                link.isDirty = false
                link.lastFlush = (now, link.framesOut, link.output.count)
                if !link.isFull { flush(link) }
            }
            let gone = dead
            dead.removeAll(keepingCapacity: true)
            for slot in gone { if let link = links[slot], link.isDead { destroy(link) } }
            let failed = failedDials
            failedDials = []
            for (address, realm) in failed {
                counts.dialsFailed += 1
                handler.dialFailed(address, realm: realm, isRefused: false)
            }
        }
    }

    private func dialled(_ link: Link) {
        var code: Int32 = 0
        var length = socklen_t(MemoryLayout<Int32>.size)
        guard getsockopt(link.descriptor, SOL_SOCKET, SO_ERROR, &code, &length) == 0, code == 0 else {
            return markDead(link)
        }
        counts.open += 1
        link.phase = .handshake
        // After the last key comes the attempt without one. `open` refuses it unless keys are optional.
        let keys = keys(link)
        if let security, link.keysTried < keys.count {
            startTimer(link, milliseconds: settings.dialMs)
            link.stream = security.dial(link.descriptor, with: keys[link.keysTried])
            watch(link)
            continueHandshake(link)
        } else if link.realm.isEmpty {
            open(link)
        } else {
            markDead(link)
        }
    }

    /// Whether the key of a link is in use; for a link without one, whether none is needed.
    private func isAllowed(_ link: Link) -> Bool {
        guard let security else { return true }
        return link.stream?.key.map(security.keys.contains) ?? security.isOptional
    }

    private func open(_ link: Link) {
        // The keys may have changed since the handshake began.
        guard isAllowed(link) else { return markDead(link) }
        if link.phase == .handshake, link.dialled == nil { handshakes -= 1 }
        link.phase = .open
        stopTimer(link)
        watch(link)
        handler.linkOpened(link.id, dialled: link.dialled, key: link.stream?.key)
    }

    private func continueHandshake(_ link: Link) {
        guard let stream = link.stream else { return }
        let progress = stream.continueHandshake()
        switch progress {
        case .inProgress: return
        case .done: open(link)
        case .failed(let reason):
            if link.dialled == nil {
                counts.failedHandshakes += 1
                handler.handshakeFailed(link.remote, reason: reason)
            }
            markDead(link)
        }
    }

    private func stopTimer(_ link: Link) {
        guard link.deadline != .max else { return }
        link.deadline = .max
        timed -= 1
    }

    private func read(_ link: Link) {
        switch Socket.receive(link.descriptor, into: readBuffer) {
        case .nothing: return
        case .end: markDead(link)
        case .failed:
            counts.errors += 1
            markDead(link)
        case .bytes(let count):
            counts.bytesIn += count
            link.bytesIn += count
            let fresh = UnsafeRawBufferPointer(rebasing: readBuffer[..<count])
            if link.phase == .handshake, link.stream == nil {
                // TLS begins with 22, 3 and 1 or more. A first frame with that length would be longer than `helloBytes`.
                let isTLS = fresh[0] == 22 && (count < 3 || fresh[1] == 3 && fresh[2] > 0)
                if isTLS { link.stream = security?.accept(link.descriptor) } else { open(link) }
            }
            guard let stream = link.stream else { return take(link, fresh: fresh) }
            if !stream.tls.wire.receive(fresh, during: { decrypt(link, stream) }) { markDead(link) }
        }
    }

    private func decrypt(_ link: Link, _ stream: LinkStream) {
        if link.phase == .handshake { continueHandshake(link) }
        // A whole record fits into the room, so OpenSSL keeps nothing back that it has decrypted.
        while link.phase != .handshake, !link.isDead, stream.tls.wire.waitingBytes > 0 {
            switch stream.tls.read(into: plaintextBuffer) {
            case .bytes(let count): take(link, fresh: UnsafeRawBufferPointer(rebasing: plaintextBuffer[..<count]))
            case .nothing: return
            case .end: markDead(link)
            case .failed:
                counts.errors += 1
                markDead(link)
            }
        }
    }

    /// Takes bytes of frames. Only a frame that arrives in pieces is copied.
    private func take(_ link: Link, fresh: UnsafeRawBufferPointer) {
        var rest = fresh
        while !rest.isEmpty, !link.isDead {
            if link.input.isEmpty { rest = UnsafeRawBufferPointer(rebasing: rest[take(link, rest)...]) }
            guard !rest.isEmpty, !link.isDead else { return }
            // The length comes first, and is checked before memory is reserved for the frame.
            let begun = link.input.readable
            let length = begun.count < 4 ? 0 : Int(UInt32(littleEndian: begun.loadUnaligned(as: UInt32.self)))
            let missing = 4 + length - begun.count
            link.input.reserve(missing)
            link.input.append(UnsafeRawBufferPointer(rebasing: rest.prefix(missing)))
            rest = UnsafeRawBufferPointer(rebasing: rest.dropFirst(missing))
            if take(link, UnsafeRawBufferPointer(link.input.readable)) > 0 { link.input.clear() }
        }
    }

    /// Gives whole frames to the handler. Returns how many bytes they took.
    private func take(_ link: Link, _ bytes: UnsafeRawBufferPointer) -> Int {
        var at = 0
        while bytes.count - at >= 4, !link.isDead {
            let length = Int(UInt32(littleEndian: bytes.loadUnaligned(fromByteOffset: at, as: UInt32.self)))
            if length > (link.framesIn == 0 ? settings.helloBytes : settings.frameBytes) {
                counts.oversized += 1
                markDead(link)
                break
            }
            guard bytes.count - at - 4 >= length else { break }
            counts.framesIn += 1
            link.framesIn += 1
            handler.linkFrame(link.id, UnsafeRawBufferPointer(rebasing: bytes[at + 4..<at + 4 + length]).bytes)
            at += 4 + length
        }
        return at
    }

    /// Frames of a busy link are collected for at most so many microseconds, and up to so many bytes.
    private static let batch = (microseconds: UInt64(1_000), bytes: 64 << 10)

    /// One send costs the system and TLS as much as several frames. So a busy link collects frames over several turns, but only
    /// while the loop has other work. A link is busy if four frames or 1 KiB wait. Bytes count, too, because the events of a burst
    /// share one frame.
    private func waitsForMore(_ link: Link, now: UInt64) -> Bool {
        let isBusy = link.framesOut - link.lastFlush.framesOut >= 4 || link.output.count >= 1_024
        return !loop.isIdle && isBusy && link.output.count < Self.batch.bytes
            && now < link.lastFlush.at + Self.batch.microseconds && link.phase == .open && !link.isDead
    }

    private func markDirty(_ link: Link) {
        guard !link.isDirty else { return }
        link.isDirty = true
        dirty.append(slot(link.id))
    }

    private func flush(_ link: Link) {
        guard !link.isDead, link.phase != .dialling, !isCutOff(link) else { return }
        while !link.output.isEmpty, link.phase != .handshake {
            let waiting = UnsafeRawBufferPointer(link.output.readable)
            guard let taken = send(link, waiting) else {
                counts.errors += 1
                return markDead(link)
            }
            if taken > 0 { link.output.consume(taken) }
            link.owesDrained = true
            if taken == 0 || link.stream == nil { break }
        }
        let isFull = link.output.count > 0
        if isFull != link.isFull {
            link.isFull = isFull
            watch(link)
        }
        if link.phase == .hangingUp {
            // A socket that is closed with unread bytes resets the connection, and the peer may lose the last frames. So this
            // end only says that nothing more comes, and the peer closes.
            if !isFull { shutdown(link.descriptor, Int32(SHUT_WR)) }
        } else if link.owesDrained, link.output.count < settings.drainedBytes {
            link.owesDrained = false
            handler.linkDrained(link.id)
        }
    }

    /// Gives bytes to the system, through TLS if the link has it. Returns how many were taken, nil if the link is gone.
    private func send(_ link: Link, _ bytes: UnsafeRawBufferPointer) -> Int? {
        var taken: Int?
        let sent: Int
        if let stream = link.stream {
            taken = stream.tls.write(bytes)
            sent = stream.tls.wire.bytesSent - link.bytesOut
        } else {
            taken = Socket.send(link.descriptor, bytes)
            sent = taken ?? 0
        }
        counts.bytesOut += sent
        link.bytesOut += sent
        return taken
    }

    private func markDead(_ link: Link) {
        guard !link.isDead else { return }
        link.isDead = true
        dead.append(slot(link.id))
    }

    private func destroy(_ link: Link) {
        let at = slot(link.id)
        guard links[at] === link else { return }
        stopTimer(link)
        loop.deregister(link.descriptor)
        links[at] = nil
        freeSlots.append(at)
        if link.phase != .dialling { counts.open -= 1 }
        if link.dialled == nil { inbound -= 1 }
        switch (link.phase, link.dialled) {
        case (.dialling, let address?):
            counts.dialsFailed += 1
            handler.dialFailed(address, realm: link.realm, isRefused: false)
        case (.handshake, let address?):
            // The other end may have another key: this one was away during a rotation, or that one.
            let tried = link.keysTried + 1
            let isOptional = (security?.isOptional ?? false) && link.realm.isEmpty
            if tried < keys(link).count + (isOptional ? 1 : 0) { return dial(address, link.realm, keysTried: tried) }
            counts.dialsFailed += 1
            handler.dialFailed(address, realm: link.realm, isRefused: true)
        case (.handshake, nil): handshakes -= 1
        default: handler.linkClosed(link.id)
        }
    }
}
