import Glibc

/// Manages the TCP connections between peers, optionally secured by TLS with pre-shared keys.
///
/// A link carries frames, each consisting of a 4-byte little-endian length and that many bytes. Frames are buffered and
/// written at the end of the event loop iteration, so that many share one system call.
package final class Links: EventHandler, LoopObserver {
    private let loop: EventLoop
    private unowned let handler: any LinksHandler
    private let settings: LinkSettings
    private var links: [Link?] = []
    private var freeSlots: [Int] = []
    private var serial: UInt64 = 0
    private var listener: Listener?
    private var inbound = 0
    /// The number of inbound handshakes in progress.
    private var handshakes = 0
    /// The number of inbound handshakes per host in the current second, for rate limiting.
    private var recent: (second: UInt64, counts: [SocketAddress: Int]) = (0, [:])
    private var dirty: [Int] = []
    private var dead: [Int] = []
    private var timed = 0
    private let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 64)
    private var counts = LinkCounters()
    private var bulk = BulkConnections()

    /// Receives each inbound link that its peer has turned into a bulk connection, after `linkClosed` was called for it.
    package var onBulkConnection: ((BulkConnection) -> Void)?

    /// The keys that authenticate links, or nil to use plaintext and accept any peer.
    package var security: LinkSecurity?

    /// Simulates a network partition: outbound links to these addresses neither send nor receive. Their data is
    /// delayed, not lost. Bulk connections are aborted.
    package var cutOff: Set<SocketAddress> = [] {
        didSet {
            bulk.abort { $0.dialled.map(cutOff.contains) ?? false }
            for case let link? in links {
                watch(link)
                markDirty(link)
            }
        }
    }

    private enum Purpose {
        case frames
        /// The completion handler of `dialBulk`.
        case bulk((BulkConnection?) -> Void)
    }

    private final class Link {
        enum Phase { case dialling, handshake, open, hangingUp }
        let id: TransportLinkID
        let descriptor: Int32
        let remote: SocketAddress
        let dialled: SocketAddress?
        /// Selects the keys to dial with when several clusters, such as those of tenants, share a port. Empty for the
        /// node's own cluster.
        let realm: String
        var phase: Phase
        var purpose = Purpose.frames
        /// Whether the socket continues as a `BulkConnection` when the link is destroyed.
        var becomesBulk = false
        var input = ByteBuffer()
        /// Pending frames, not yet encrypted.
        var output = ByteBuffer()
        /// Nil for a plaintext link.
        var stream: LinkStream?
        var socket: StreamSocket { stream.map { StreamSocket($0.tls) } ?? StreamSocket(plain: descriptor) }
        /// The number of keys with which earlier attempts to connect to this peer have failed.
        var keysTried = 0
        var isFull = false
        var isDirty = false
        var isDead = false
        /// The bytes of frames that were sent since the last call of `LinksHandler.linkDrained`.
        var unreportedBytes = 0
        /// The timeout of the dial, handshake or hang-up in progress, in microseconds of the loop's clock.
        var deadline = UInt64.max
        /// The last flush: its time in microseconds, the value of `framesOut` then, and its size.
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

        deinit { if !becomesBulk { _ = Glibc.close(descriptor) } }
    }

    /// The caller must keep `handler` alive.
    package init(_ loop: EventLoop, handler: any LinksHandler, settings: LinkSettings = LinkSettings()) {
        self.loop = loop
        self.handler = handler
        self.settings = settings
        loop.add(self)
    }

    deinit { readBuffer.deallocate() }

    package var counters: LinkCounters {
        var now = counts
        now.refused += listener?.errors ?? 0
        return now
    }

    /// The statistics of each open link.
    package var traffic: [LinkTraffic] {
        links.compactMap { link in
            guard let link, link.phase == .open else { return nil }
            return LinkTraffic(
                id: link.id, framesIn: link.framesIn, framesOut: link.framesOut, bytesIn: link.bytesIn,
                bytesOut: link.bytesOut, unsentBytes: link.output.count)
        }
    }

    /// Starts accepting links, and returns the bound address, which has the assigned port if `address` has port 0.
    @discardableResult
    package func listen(on address: SocketAddress, option: String = "--gossip") throws(SocketError) -> SocketAddress {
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
        // If keys are optional, wait for the first bytes to see whether the peer uses TLS.
        if !security.isOptional { link.stream = security.accept(link.descriptor) }
    }

    /// Applies the rate limit for handshakes. If too many are in progress, this also aborts the oldest, because a
    /// legitimate peer finishes quickly.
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

    /// Guesses whether `bytes` starts with a frame of the peer protocol instead of text such as HTTP. A frame starts
    /// with a 4-byte little-endian length, and a first frame is small, so its fourth byte is zero.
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

    /// Returns the events to watch for on the link's socket.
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

    // MARK: Dialling, writing and closing

    /// Connects to `address`, trying in order each pre-shared key of the cluster that `realm` names (by default, the
    /// node's own). The result is reported later by `linkOpened` or `dialFailed`.
    package func dial(_ address: SocketAddress, realm: String = "") { dial(address, realm, .frames, keysTried: 0) }

    /// Connects like `dial`, and passes the connection to `completion`, or nil after a failure. The handler is not called.
    func dialBulk(_ address: SocketAddress, realm: String, completion: @escaping (BulkConnection?) -> Void) {
        guard !cutOff.contains(address) else { return completion(nil) }
        dial(address, realm, .bulk(completion), keysTried: 0)
    }

    private func dial(_ address: SocketAddress, _ realm: String, _ purpose: Purpose, keysTried: Int) {
        let raw = socket(address.family, Int32(SOCK_STREAM.rawValue) | nonBlocking, 0)
        guard raw >= 0 else { return failedDials.append((address, realm, purpose)) }
        let descriptor = FileDescriptor(adopting: raw)
        let code = address.withSockaddr(family: address.family) { connect(raw, $0, $1) }
        guard code == 0 || errno == EINPROGRESS,
            let link = add(descriptor, remote: address, dialled: address, realm: realm, phase: .dialling)
        else { return failedDials.append((address, realm, purpose)) }
        (link.purpose, link.keysTried) = (purpose, keysTried)
        startTimer(link, milliseconds: settings.dialMs)
    }

    private func startTimer(_ link: Link, milliseconds: UInt64) {
        if link.deadline == .max { timed += 1 }
        link.deadline = loop.now + milliseconds * 1_000
    }

    private func keys(_ link: Link) -> [LinkKey] { security?.keys.filter { $0.realm == link.realm } ?? [] }

    private var failedDials: [(address: SocketAddress, realm: String, purpose: Purpose)] = []

    private func dialFailed(_ address: SocketAddress, _ realm: String, _ purpose: Purpose, isRefused: Bool) {
        counts.dialsFailed += 1
        switch purpose {
        case .frames: handler.dialFailed(address, realm: realm, isRefused: isRefused)
        case .bulk(let completion): completion(nil)
        }
    }

    /// The two ends of a link; nil if it is gone. The peer can evidently reach this host at the local one.
    package func addresses(of id: TransportLinkID) -> (local: SocketAddress, remote: SocketAddress)? {
        link(id).flatMap { link in SocketAddress.local(of: link.descriptor).map { ($0, link.remote) } }
    }

    /// Queues one frame. Does nothing unless the link is open. Exceeding `frameBytes` or `unsentBytes` closes the link.
    package func write(_ id: TransportLinkID, _ body: RawSpan) {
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

    package func unsentBytes(_ id: TransportLinkID) -> Int { link(id)?.output.count ?? 0 }

    /// Closes a link, first sending its pending frames if `flush` is true. `linkClosed` follows in either case.
    package func hangUp(_ id: TransportLinkID, flush: Bool) {
        guard let link = link(id), link.phase == .open else { return }
        guard flush else { return markDead(link) }
        link.phase = .hangingUp
        startTimer(link, milliseconds: settings.hangUpMs)
        markDirty(link)
    }

    /// Replaces the keys, and gracefully closes the links whose key was removed. `isOptional` also allows plaintext
    /// links.
    package func use(_ keys: [LinkKey], isOptional: Bool) {
        guard let security else { return }
        (security.keys, security.isOptional) = (keys, isOptional)
        for case let link? in links where !isAllowed(link.stream?.key) { hangUp(link.id, flush: true) }
        bulk.abort { !isAllowed($0.key) }
    }

    /// Closes the listener and all links immediately, without notifying the handler.
    package func shutDown() {
        listener?.close()
        listener = nil
        bulk.abort { _ in true }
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

    // MARK: Event loop callbacks

    /// Zero if work is pending, so that the loop does not sleep. Otherwise the earliest timeout of a link.
    package var deadline: UInt64 {
        if !dirty.isEmpty || !dead.isEmpty || !failedDials.isEmpty { return 0 }
        if timed == 0 { return .max }
        return links.reduce(.max) { min($0, $1?.deadline ?? .max) }
    }

    package func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let link = links[Int(token)] else { return }
        if link.phase == .dialling {
            dialled(link)
        } else {
            if readiness.contains(.write) { flush(link) }
            if !readiness.isDisjoint(with: [.read, .failed]), !link.isDead { read(link) }
        }
        if link.isDead { destroy(link) }
    }

    /// Enforces timeouts, flushes the frames of this iteration, and reports closed links and failed dials.
    package func endTurn(now: UInt64) {
        if timed > 0 {
            for case let link? in links where now >= link.deadline { markDead(link) }
        }
        guard !dirty.isEmpty || !dead.isEmpty || !failedDials.isEmpty else { return }
        // The first `waiting` elements of `dirty` are the links that wait for more frames.
        var waiting = 0
        for _ in 0..<8 where dirty.count > waiting || !dead.isEmpty || !failedDials.isEmpty {
            // A flush calls the handler, which may append to `dirty`.
            let end = dirty.count
            for at in waiting..<end {
                guard let link = links[dirty[at]], link.isDirty else { continue }
                if waitsForMore(link, now: now) {
                    dirty[waiting] = dirty[at]
                    waiting += 1
                    continue
                }
                link.isDirty = false
                link.lastFlush = (now, link.framesOut, link.output.count)
                if !link.isFull { flush(link) }
            }
            dirty.removeSubrange(waiting..<end)
            for slot in exchange(&dead, with: []) { if let link = links[slot], link.isDead { destroy(link) } }
            for (address, realm, purpose) in exchange(&failedDials, with: []) {
                dialFailed(address, realm, purpose, isRefused: false)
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
        // After the last key, try plaintext. `open` rejects that unless keys are optional.
        let keys = keys(link)
        if let security, link.keysTried < keys.count {
            startTimer(link, milliseconds: settings.dialMs)
            link.stream = security.dial(link.descriptor, with: keys[link.keysTried])
            watch(link)
            link.stream?.tls.continueHandshake()
            checkHandshake(link)
        } else if link.realm.isEmpty {
            open(link)
        } else {
            markDead(link)
        }
    }

    /// Returns whether a link's key is still valid or, for a plaintext link, whether keys are optional.
    private func isAllowed(_ key: LinkKey?) -> Bool {
        guard let security else { return true }
        return key.map(security.keys.contains) ?? security.isOptional
    }

    private func open(_ link: Link) {
        // The keys may have changed since the handshake began.
        guard isAllowed(link.stream?.key) else { return markDead(link) }
        if link.phase == .handshake, link.dialled == nil { handshakes -= 1 }
        link.phase = .open
        if case .bulk = link.purpose { return turnIntoBulk(link) }
        stopTimer(link)
        watch(link)
        handler.linkOpened(link.id, dialled: link.dialled, key: link.stream?.key)
    }

    private func checkHandshake(_ link: Link) {
        guard let stream = link.stream else { return }
        if link.socket.hasUnsent { markDirty(link) }
        switch stream.handshake {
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
        if link.phase == .handshake, link.stream == nil, !detectTLS(link) { return }
        let received = link.socket.receive(into: readBuffer)
        if link.phase == .handshake { checkHandshake(link) }
        var count = 0
        switch received {
        case .bytes(let bytes): count = bytes
        case .nothing: break
        case .end: markDead(link)
        case .failed:
            if !link.isDead { counts.errors += 1 }
            markDead(link)
        }
        countTraffic(link, received: count)
        take(link, fresh: UnsafeRawBufferPointer(rebasing: readBuffer[..<count]))
    }

    /// Looks at the first bytes of an inbound link if keys are optional. Returns whether the link can be read.
    private func detectTLS(_ link: Link) -> Bool {
        let count = recv(link.descriptor, readBuffer.baseAddress, 3, Int32(MSG_PEEK))
        guard count > 0 else {
            if count == 0 || errno != EAGAIN { markDead(link) }
            return false
        }
        // A TLS handshake record starts with 22, 3 and a non-zero byte. A plaintext link cannot start like that, because
        // as a frame length these bytes would exceed `helloBytes`.
        let isTLS = readBuffer[0] == 22 && (count < 3 || readBuffer[1] == 3 && readBuffer[2] > 0)
        if isTLS { link.stream = security?.accept(link.descriptor) } else { open(link) }
        return !link.isDead
    }

    /// Counts the bytes on the wire, which with TLS are more than the given amounts of plaintext.
    private func countTraffic(_ link: Link, received: Int = 0, sent: Int = 0) {
        let (bytesIn, bytesOut) = link.stream?.tls.traffic ?? (link.bytesIn + received, link.bytesOut + sent)
        counts.bytesIn += bytesIn - link.bytesIn
        counts.bytesOut += bytesOut - link.bytesOut
        (link.bytesIn, link.bytesOut) = (bytesIn, bytesOut)
    }

    /// Splits received plaintext into frames. A frame is copied only if it spans several reads.
    private func take(_ link: Link, fresh: UnsafeRawBufferPointer) {
        var rest = fresh
        while !rest.isEmpty, !link.isDead {
            if link.input.isEmpty { rest = UnsafeRawBufferPointer(rebasing: rest[take(link, rest)...]) }
            guard !rest.isEmpty, !link.isDead else { return }
            // Buffer the length prefix first, so that it is validated before memory is reserved for the frame.
            let begun = link.input.readable
            let length = begun.count < 4 ? 0 : Int(UInt32(littleEndian: begun.loadUnaligned(as: UInt32.self)))
            let missing = 4 + length - begun.count
            link.input.reserve(missing)
            link.input.append(UnsafeRawBufferPointer(rebasing: rest.prefix(missing)))
            rest = UnsafeRawBufferPointer(rebasing: rest.dropFirst(missing))
            if take(link, UnsafeRawBufferPointer(link.input.readable)) > 0 { link.input.clear() }
        }
    }

    /// Passes all complete frames in `bytes` to the handler, and returns the number of bytes consumed.
    private func take(_ link: Link, _ bytes: UnsafeRawBufferPointer) -> Int {
        var at = 0
        while bytes.count - at >= 4, !link.isDead {
            let length = Int(UInt32(littleEndian: bytes.loadUnaligned(fromByteOffset: at, as: UInt32.self)))
            if length == BulkConnection.marker, link.framesIn == 0, link.dialled == nil, link.phase == .open {
                turnIntoBulk(link)
                break
            }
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

    /// The maximum delay and size of a batch of frames on a busy link.
    private static let batch = (microseconds: UInt64(1_000), bytes: 64 << 10)

    /// Returns whether to delay a flush in order to batch more frames.
    ///
    /// The system call and the TLS record cost as much as several frames, so a busy link batches across iterations, but
    /// only while the loop has other work. A link is busy if four frames or 1 KiB are pending. The size counts because
    /// one frame can carry many events.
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
        let socket = link.socket
        if !link.output.isEmpty || socket.hasUnsent {
            guard let taken = socket.send(UnsafeRawBufferPointer(link.output.readable)) else {
                counts.errors += 1
                return markDead(link)
            }
            countTraffic(link, sent: taken)
            link.unreportedBytes += taken
            link.output.consume(taken)
        }
        let isFull = !link.output.isEmpty || socket.hasUnsent
        if isFull != link.isFull {
            link.isFull = isFull
            watch(link)
        }
        if link.phase == .hangingUp {
            // Only shut down the sending side and let the peer close. Closing a socket with unread input resets the
            // connection, and the peer could lose the last frames.
            if !isFull { shutdown(link.descriptor, Int32(SHUT_WR)) }
        } else if link.unreportedBytes >= settings.drainedBytes, link.output.count < settings.drainedBytes {
            link.unreportedBytes = 0
            handler.linkDrained(link.id)
        }
    }

    private func markDead(_ link: Link) {
        guard !link.isDead else { return }
        link.isDead = true
        dead.append(slot(link.id))
    }

    /// Ends the link. Its socket is passed on by `destroy`, when this thread no longer uses the TLS session.
    private func turnIntoBulk(_ link: Link) {
        link.becomesBulk = link.dialled != nil || bulk.inboundCount < settings.inboundBulk
        if !link.becomesBulk { counts.refused += 1 }
        markDead(link)
    }

    private func bulkConnection(from link: Link) -> BulkConnection? {
        guard link.becomesBulk else { return nil }
        let connection = BulkConnection(
            FileDescriptor(adopting: link.descriptor), link.stream, dialled: link.dialled,
            unsent: Array(link.output.readable),
            stallMs: link.dialled == nil ? settings.bulkStallMs.accepting : settings.bulkStallMs.dialling)
        bulk.add(connection)
        return connection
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
        case (.dialling, let address?): dialFailed(address, link.realm, link.purpose, isRefused: false)
        case (.handshake, let address?):
            // Dial again with the next key. The two nodes may share only an older key, if one of them was offline
            // during a key rotation.
            let tried = link.keysTried + 1
            let isOptional = (security?.isOptional ?? false) && link.realm.isEmpty
            if tried < keys(link).count + (isOptional ? 1 : 0) {
                return dial(address, link.realm, link.purpose, keysTried: tried)
            }
            dialFailed(address, link.realm, link.purpose, isRefused: true)
        case (.handshake, nil): handshakes -= 1
        default:
            let connection = bulkConnection(from: link)
            if case .bulk(let completion) = link.purpose { return completion(connection) }
            handler.linkClosed(link.id)
            if let connection { onBulkConnection?(connection) }
        }
    }
}
