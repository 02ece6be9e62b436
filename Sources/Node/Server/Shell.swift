import Access
import CLISupport
import CRDT
import Commands
import Engine
import Glibc
import Gossip
import JSON
import NodeCore
import ServiceKit
import Transport

/// The server around the core, and the only part of a node that performs I/O.
///
/// It runs one event loop, which turns socket activity, timers and disk results into inputs for `NodeCore`, and
/// executes the effects that the core returns. All cores, the node's own and one for each tenant (`Instance`), run on
/// the loop's thread. Blocking work has its own threads: the disk (`DiskThread`), blobs (`BlobExecutor`), name
/// resolution (`SeedResolver`) and logging (`LogWriter`).
final class Shell {
    /// How long a leaving node waits for its clients and peers, in microseconds. The process must exit within 5 s of
    /// SIGTERM.
    private static let drainMicroseconds: UInt64 = 4_400_000

    /// Reloads the settings. Called on SIGHUP, unless the node was started in a terminal: then the signal means that
    /// the terminal was closed, and the node leaves.
    var onHangUp: (() -> Void)?
    static let hasTerminal = isatty(STDIN_FILENO) == 1 || isatty(STDERR_FILENO) == 1
    let log: Log
    private(set) var traces: TraceExporter?
    private let seeds: SeedResolver
    private let manager: ServiceManager?
    let loop: EventLoop
    let blobResources: BlobResources
    /// The node's own core.
    var own: Instance!
    var tenants = Tenants()
    var instances: [Instance] { [own] + tenants.instances.values }
    /// The initial settings of tenants' cores.
    var settings: NodeSettings
    let directory: String
    private(set) var clients: ClientSide!
    /// The peer addresses last sent to the tenants' cores.
    var announcedPeers: [Address] = []
    /// This node's NATS client address, and the addresses of all nodes as last sent to `clients`.
    private var pubSubAddress = ""
    private var natsAddresses: [String] = []
    /// The addresses of the cluster's nodes, as last sent to `clients`.
    private var members: [String] = []
    var links: Links!
    var datagrams: DatagramSocket!
    var keyBarrier = KeyBarrier()
    let certificates: Certificates
    var presence: LoopbackPresence?
    var warnings = WarningChecks()
    var machine: MachineFacts
    private var turns = Histogram(.seconds)
    private var orders: StandardInputCommands?
    var knownSeeds = SeedResolver.Found()
    /// For each address: the earliest time to log again that it connected without a key, in microseconds.
    var strangers: [SocketAddress: UInt64] = [:]
    /// When a leaving node stops waiting.
    private var leavingUntil: UInt64?
    private var hasDrained = false
    private var exitCode: Int32 = 0
    private let acceptsLoss: Bool
    /// When this process started, in milliseconds since the Unix epoch.
    let startedMs = WallClock.milliseconds()

    /// Opens the sockets and the data directory. The node takes part in the cluster once `run` is called.
    init(_ options: ServeCommand, descriptors: Int, log: Log) throws {
        self.log = log
        (directory, acceptsLoss) = (options.data, options.acceptsLoss)
        let store =
            try options.data.isEmpty ? nil : DurableStore(options.data, supporting: options.supportedVersions, log: log)
        let keys = KeyStore(directory: options.data)
        let found = try keys.open(options, log: log)
        try options.checkPeers(haveKey: found.secrets != nil)
        try options.checkClients(haveKey: found.secrets != nil)
        certificates = Certificates(options, found.secrets, log: log)
        loop = try EventLoop()
        manager = ServiceManager(loop)
        blobResources = BlobResources(loop.waker)
        seeds = SeedResolver(loop.waker)
        seeds.seeds = options.join
        let gossip = try Self.address(of: options.gossip)
        let advertise = try options.advertise.map { try Self.address(of: $0) }
        machine = MachineFacts(options)

        settings = NodeSettings(name: options.name, replica: Self.freshReplica(), advertise: Address(gossip))

        // Sockets first: the core has to know their ports, which the system may choose.
        links = Links(loop, handler: self)
        if let secrets = found.secrets {
            links.security = LinkSecurity(
                try OpenSSL.shared.get(), keys: Self.linkKeys(secrets), isOptional: secrets.isOptional)
        }
        let bound = try listenForPeers(on: gossip)
        if options.discovers { datagrams.join(SocketAddress(Address.multicastGroup(port: bound.port))) }
        let urls = try listenForClients(options, descriptors: descriptors)
        publishAuthorities()
        try clients.updateCredentialReader {
            $0.webTokens = try WebTokens(options.webTokens)
            ($0.tickets, $0.operatorTokens) = (Tickets(found.secrets), Self.operatorTokens(found.secrets))
        }
        loop.onTurnMeasured = { [unowned self] took in
            turns.observe(took)
            clients.turnEnded(took: took)
        }
        settings = NodeSettings(
            name: options.name, replica: settings.replica, advertise: Address(advertise ?? bound),
            httpAddress: options.publicURL.isEmpty ? Self.advertised(urls) : options.publicURL,
            cluster: options.cluster,
            profile: options.profile, decay: options.decay, replication: options.replication,
            clockWaitMs: options.clockWaitMs)
        (settings.release, settings.supportedVersions) = (Release.version, options.supportedVersions)
        settings.pubSubAddress = pubSubAddress
        settings.timeZoneFile = TimeZoneFiles.contents
        traces = try options.otlpEndpoint.isEmpty ? nil : TraceExporter(options.otlpEndpoint) { log(.warning, $0) }
        settings.exportsTraces = traces != nil
        (settings.joins, settings.founding) = (!options.join.isEmpty, options.founding)
        // Clones of a virtual machine may share the first, and a sandbox may hide the second.
        let identifiers = ["/etc/machine-id", "/proc/sys/kernel/random/boot_id"]
        settings.machine = identifiers.compactMap { try? ProcessEnvironment.current.readFile($0) }.joined()
        if options.founding == .local, !settings.joins { settings.runningClusters = LoopbackPresence.runningClusters() }
        settings.secrets = found.secrets
        settings.searchesNetwork = options.discovers
        settings.isInsecure =
            options.isInsecure && !options.clientAddresses.allSatisfy(\.isLoopback)
            || !options.gossip.isLoopback && found.secrets?.isOptional ?? true
        (settings.anonymous, settings.networkAnonymous) = options.anonymousRoles(haveKey: found.secrets != nil)
        clients.nats.settings.requiresToken =
            settings.anonymous == .none || options.isInsecure && settings.networkAnonymous == .none
        settings.signers = [
            .certificates: certificates.clientAuthorities, .webTokens: try WebTokens(options.webTokens).signers,
        ]
        settings.isSafeMode = options.isSafeMode
        settings.documentsBytes = options.documentsBytes
        settings.countLimits = Dictionary(options.limits.map { ($0.name, $0.count) }) { $1 }
        if let store {
            settings.archiveBytes = options.historyBytes ?? (DiskSpace(at: store.path)?.capacity ?? .max) / 2
        }
        settings.limits.forgetAfterMs = options.forgetAfterMs
        (settings.keepFinishedMs, clients.keepFinishedMs) = (options.keepFinishedMs, options.keepFinishedMs)
        settings.clusterSize = options.clusterSize
        (settings.mailboxSize, settings.mailboxHistory) = (options.mailboxSize, options.mailboxHistory)
        settings.ackTimeoutMs = options.ackTimeoutMs
        prepareBlobs(options)
        own = try start(settings, store)
        if let secrets = found.secrets {
            try keys.save(secrets, isReplacement: options.replacesKeys)
            if secrets.trial != nil {
                log(
                    .warning,
                    "the given key \(secrets.sealing) is not in \(directory)/keys, and is stored only once a member accepts it; if it "
                        + "is wrong, restart without it; to change the key of the whole cluster, restart with --replace-keys"
                )
            }
        }
        noteAdmission()
        loop.onTurnEnd = { [unowned self] _ in endTurn() }
        loop.add(LateInputs { [unowned self] in hasUnfinishedCore })
        loop.onWake = { [unowned self] in
            blobResources.connections.startDials(links)
            for instance in instances { takeDiskResults(of: instance) }
            clients.transfers.resume()
            takeSeeds()
        }
        loop.onDeadline = { [unowned self] now in
            if let leavingUntil, now >= leavingUntil { return loop.stop() }
            feed(.tick)
            for tenant in tenants.instances.values where tenant.wake <= now { feed(.tick, to: tenant) }
            announceMembers()
            if keyBarrier.held != nil { saveKeys() }
            if certificates.isDue(now: now) { renewCertificate() }
            blobResources.connections.expire(now: now)
            if now >= machine.due { checkMachine() }
            if now >= warnings.due { checkWarnings() }
            setDeadline()
        }
        try loop.onSignals([SIGTERM, SIGINT, SIGHUP]) { [unowned self] number in
            switch number {
            case SIGTERM: leave("SIGTERM")
            case SIGHUP where !Self.hasTerminal:
                manager?.reloading()
                onHangUp?()
                manager?.ready("serving")
            case SIGHUP: leave("the terminal was closed")
            default: leave("SIGINT")
            }
        }
        if options.obeysStdin {
            orders = try StandardInputCommands(
                loop, cutOff: { [unowned self] peers in (links.cutOff, datagrams.cutOff) = (peers, peers) },
                end: { [unowned self] in leave("standard input was closed") })
        }
        let addresses = urls.joined(separator: ", ")
        log(.info, "node \(options.name) (\(own.core.engine.kernel.replica)) serves \(addresses), gossip on \(bound)")
        log(.info, options.data.isEmpty ? "its data is only in memory" : "its data is in \(options.data)")
        if options.isSafeMode {
            log(.warning, "safe mode: this node makes no decisions until it starts without --safe-mode")
        }
        if own.core.engine.kernel.cluster.id == nil, options.founding == .onRequest, options.join.isEmpty,
            options.clusterSize == 1
        {
            let data = found.secrets == nil || options.data.isEmpty ? "" : " --data \(shellQuoted(options.data))"
            log(.info, "this node is empty; if it is the first of a new cluster, run `hypha init\(data)`")
        }
        if found.secrets != nil, settings.anonymous == .none { logLoginInstructions(options, urls: urls) }
        if found.isNew, let key = found.secrets?.ring.live.first {
            printJoinInstructions(key, options, port: bound.port)
        }
    }

    /// Starts a core, from its data directory if it has one.
    func start(_ settings: NodeSettings, _ store: DurableStore?, realm: String = "", number: UInt32 = 0) throws
        -> Instance
    {
        let rng = SeededRandom(seed: (Entropy.next(), Entropy.next(), Entropy.next(), Entropy.next()))
        var settings = settings
        openMarker(&settings, directory: store?.path)
        let core =
            if let store {
                try store.open(settings, acceptsLoss: acceptsLoss, rng: rng, waker: loop.waker)
            } else {
                NodeCore(settings, wallMilliseconds: wallMsOfTurn, now: Instant(microseconds: loop.now), rng: rng)
            }
        let blobs = makeBlobExecutor(store, realm: realm, secrets: settings.secrets)
        return Instance(tenant: settings.tenant ?? "", realm: realm, number: number, store: store, blobs: blobs, core)
    }

    /// Opens the file that records which document a core is processing (`DecisionMarker`), and adds the crashes that it
    /// has recorded to the settings. Without a data directory, the file is in shared memory, named after the user, the
    /// peer address and the cluster.
    private func openMarker(_ settings: inout NodeSettings, directory: String?) {
        let name = Array("\(geteuid()) \(datagrams.address) \(settings.cluster)".utf8)
        let path =
            directory.map { "\($0)/deciding" } ?? "/dev/shm/hypha-\(String(XXH64.hash(name.span.bytes), radix: 16))"
        do throws(Problem) {
            let marker = try MarkerFile(path: path)
            (settings.marker, settings.deaths) = (marker, marker.deaths)
        } catch {
            log(.info, "this node cannot record which document crashes it: \(error)")
        }
    }

    // MARK: - Keys

    func useLinkKeys() {
        guard let secrets = certificates.secrets else { return }
        let more = tenants.instances.flatMap { realm, tenant in
            Self.linkKeys(tenant.core.engine.kernel.cluster.secrets ?? secrets, realm: realm)
        }
        links.use(Self.linkKeys(secrets) + more, isOptional: secrets.isOptional)
    }

    /// The keys for links, with the dialling key first.
    private static func linkKeys(_ secrets: Cluster.Secrets, realm: String = "") -> [LinkKey] {
        guard let library = try? OpenSSL.shared.get() else { return [] }
        return secrets.liveKeys.map { key in
            LinkKey(
                name: realm.isEmpty ? "hypha/\(key.id)" : "hypha/\(realm)/\(key.id)",
                secret: library.derive(key.secret, for: "hypha link 1"), realm: realm)
        }
    }

    /// The id of the cluster key from which `linkKeys` derived a link key.
    static func clusterKeyID(of key: LinkKey) -> ClusterKey.ID? {
        key.name.split(separator: "/").last.flatMap { ClusterKey.ID(String($0)) }
    }

    private static func operatorTokens(_ secrets: Cluster.Secrets?) -> [(key: ClusterKey.ID, token: String)] {
        (secrets?.ring.live ?? []).compactMap { key in (try? OperatorToken.make(from: key.text)).map { (key.id, $0) } }
    }

    private func use(_ secrets: Cluster.Secrets) {
        saveKeys()
        certificates.secrets = secrets
        if secrets.trial == nil, let library = try? OpenSSL.shared.get() {
            for (realm, tenant) in tenants.instances {
                feed(.keys(Instance.secrets(of: realm, from: secrets, library).ring), to: tenant)
            }
            // A tenant may have failed to start for lack of a key that a peer has now sent.
            if leavingUntil == nil { use(tenants: Array(tenants.current.values)) }
        }
        useLinkKeys()
        // Rebuild the TLS identity, so that client certificates signed with a dropped key are no longer accepted.
        renewCertificate()
        let (tickets, tokens) = (Tickets(secrets), Self.operatorTokens(secrets))
        clients.updateCredentialReader { ($0.tickets, $0.operatorTokens) = (tickets, tokens) }
        publishAuthorities()
    }

    /// Binds one port for both datagrams and links. If the system picks a UDP port that is in use for TCP, it retries.
    private func listenForPeers(on address: SocketAddress) throws -> SocketAddress {
        for _ in 1..<(address.port == 0 ? 16 : 1) {
            datagrams = try DatagramSocket(loop, on: address, option: "--gossip", handler: self)
            if let bound = try? links.listen(on: datagrams.address) { return bound }
            datagrams.close()
        }
        datagrams = try DatagramSocket(loop, on: address, option: "--gossip", handler: self)
        return try links.listen(on: datagrams.address)
    }

    /// Opens the ports for clients, and returns their addresses.
    private func listenForClients(_ options: ServeCommand, descriptors: Int) throws -> [String] {
        var settings = ClientSettings()
        // Give connections only 2 s to close, because the process must exit within 5 s of SIGTERM.
        settings.closeSeconds = 2
        settings.changingHeader = RoutedHead.changingHeader
        // Reserve some descriptors for peers and the disk.
        if descriptors > 0 {
            let kept = min(256, descriptors / 4) + settings.spareConnections
            settings.connections = min(settings.connections, max(1, descriptors - kept))
        }
        settings.request.longBodies = Router.standard.endpoints.compactMap { endpoint in
            endpoint.operation.maximumBodyBytes.map { (Array(endpoint.operation.path.prefix { $0 != "{" }.utf8), $0) }
        }
        let node = ClientSide.NodeProperties(
            hasEcho: options.testEcho, descriptors: descriptors, gossip: datagrams.address, log: log)
        clients = ClientSide(loop, settings, gate: Self.gate(options), self, node)
        var urls: [String] = []
        for place in options.http {
            let identity = place.isLoopback || options.isInsecure ? nil : try certificates.identity()
            let address = try clients.server.listen(on: Self.address(of: place), as: identity)
            urls.append("\(identity == nil ? "http" : "https")://\(address)")
        }
        for place in options.channels {
            let identity = place.isLoopback || options.isInsecure ? nil : try certificates.identity()
            let address = try clients.server.listen(on: Self.address(of: place), option: "--channels", as: identity)
            clients.mounts[address.port] = Router.aethermindPrefix
        }
        for place in options.nats {
            let identity = place.isLoopback || options.isInsecure ? nil : try certificates.identity()
            let address = try clients.server.listen(
                on: Self.address(of: place), option: "--nats", as: identity, isLineProtocol: true)
            // Prefer to advertise an address that other machines can reach.
            if pubSubAddress.isEmpty || !place.isLoopback { pubSubAddress = Self.advertised(address, options) }
        }
        clients.nats.settings.name = options.name
        clients.nats.settings.address = HostPort(pubSubAddress)
        clients.publicURL = options.publicURL
        return urls
    }

    /// The address to advertise to NATS clients. The core completes a wildcard if its address for peers is one too.
    private static func advertised(_ address: SocketAddress, _ options: ServeCommand) -> String {
        guard address.isUnspecified else { return "\(address)" }
        let parts = options.publicURL.split(separator: "/", maxSplits: 2)
        if parts.count > 1, let host = parts[1].split(separator: ":").first { return "\(host):\(address.port)" }
        if options.gossip.host == "0.0.0.0" || options.gossip.host == "::" { return "\(address)" }
        guard let own = NetworkInterface.addresses().first?.address else { return "127.0.0.1:\(address.port)" }
        return "\(SocketAddress(high: own.high, low: own.low, port: address.port))"
    }

    /// The URL to advertise: one that other machines can reach, if there is any.
    private static func advertised(_ urls: [String]) -> String {
        urls.first { url in HostPort(String(url.split(separator: "/").last ?? "")).map { !$0.isLoopback } ?? false }
            ?? urls.first ?? ""
    }

    /// Gives clients a new certificate, if any of them needs one.
    func renewCertificate() {
        do {
            guard let identity = try certificates.renewed() else { return }
            trust(certificates.clientAuthorities, from: .certificates)
            clients.server.use(identity)
            log(.info, "installed a new TLS certificate")
        } catch {
            log(.error, "still using the old TLS certificate: \(error)")
        }
    }

    /// Notifies all cores of the keys whose signatures identify clients.
    func trust(_ signers: Set<String>, from source: SignerSource) {
        settings.signers[source] = signers
        for instance in instances { feed(.signers(source, signers), to: instance) }
    }

    /// Updates `/authority.pem` after the keys or the name constraints have changed.
    private func publishAuthorities() {
        clients.authorities = (Array(certificates.authorities.utf8), certificates.authorityHeaders)
    }

    /// A first node creates its keyset in its first tick, but `Effect.keys` waits for a commit. Until then, the node would
    /// be healthy, and give clients an authority that is about to end.
    private func useFirstKeyset() {
        guard certificates.secrets?.ring.keyset == nil, let secrets = own.core.engine.kernel.cluster.secrets,
            secrets.ring.keyset != nil
        else { return }
        saveKeys()
        certificates.secrets = secrets
        renewCertificate()
        publishAuthorities()
    }

    /// Serves until the node has left, and returns the exit code.
    func run() -> Int32 {
        // Refresh the loop's cached time, because reading the data directory may have taken long.
        loop.updateClock()
        clients.onDrained = { [unowned self] in drained() }
        announceMembers()
        feed(.tick)
        useFirstKeyset()
        seeds.look()
        manager?.ready("serving")
        loop.run()
        links.shutDown()
        clients.server.shutDown()
        for instance in instances { instance.close() }
        // The next node that starts on this machine removes the temporary blobs that remain after this time.
        blobResources.changes.drain(milliseconds: 300)
        log(.info, "stopped")
        return exitCode
    }

    private static func gate(_ options: ServeCommand) -> BrowserGate {
        var gate = BrowserGate()
        let own = options.publicURL.split(separator: "/", maxSplits: 2).dropFirst().first.map { String($0) }
        let names = [ProcessEnvironment.current.hostName, own.map { String($0.prefix { $0 != ":" }) } ?? ""]
        gate.hosts = (options.host + names).map { $0.lowercased() }.filter { !$0.isEmpty }
        gate.origins = options.origin.map { BrowserGate.site(of: $0) }
        return gate
    }

    /// Applies the settings that take effect without a restart.
    func apply(_ options: ServeCommand) {
        clients.use(Self.gate(options))
        do throws(Problem) {
            let tokens = try WebTokens(options.webTokens)
            clients.updateCredentialReader { $0.webTokens = tokens }
            clients.reportWebTokens()
        } catch {
            log(.error, "the keys for JSON Web Tokens were not reloaded: \(error)")
        }
        certificates.options = options
        renewCertificate()
        publishAuthorities()
        seeds.seeds = options.join
        seeds.look()
        (settings.clusterSize, settings.clockWaitMs) = (options.clusterSize, options.clockWaitMs)
        settings.ackTimeoutMs = options.ackTimeoutMs
        useSettings(in: own, isKeyOptional: options.isKeyOptional)
        for tenant in tenants.instances.values { useSettings(in: tenant) }
    }

    /// Passes on the addresses of the seeds, if they have changed.
    private func takeSeeds() {
        guard let found = seeds.take(), found != knownSeeds else { return }
        for problem in found.problems where !knownSeeds.problems.contains(problem) { log(.warning, problem) }
        if found.addresses != knownSeeds.addresses { feed(.seeds(found.addresses.map { Address($0) })) }
        knownSeeds = found
    }

    private static func address(of host: HostPort) throws -> SocketAddress {
        guard let address = try host.resolve().first else {
            throw SocketError.badAddress("\(host)", expected: SocketAddress.expected)
        }
        return address
    }

    /// A random, non-zero replica id.
    static func freshReplica() -> ReplicaID {
        var number = Entropy.next()
        while number == 0 { number = Entropy.next() }
        return ReplicaID(number)
    }

    // MARK: - In

    /// Passes an input to a core, by default the node's own, and executes its effects.
    func feed(_ input: NodeCore.Input, _ bytes: RawSpan = RawSpan(), to instance: Instance? = nil) {
        let instance = instance ?? own!
        if case .tick = input { instance.wake = .max }
        instance.handle(input, bytes, at: loop.now)
        carryOut(instance)
    }

    /// Ends the cores' batches and commits their writes, after all ready sockets have been read.
    private func endTurn() {
        noteAdmission()
        announcePresence()
        announceRoster()
        announcePrices()
        announceUsage()
        clients.accounts.endBatch()
        guard own.store != nil else { return }
        if own.isInTurn { feed(.turnEnded) }
        for tenant in tenants.instances.values where tenant.isInTurn { feed(.turnEnded, to: tenant) }
    }

    private var hasUnfinishedCore: Bool {
        if own.isUnfinished { return true }
        for tenant in tenants.instances.values where tenant.isUnfinished { return true }
        return false
    }

    /// Passes a client's input to the core of its tenant, and executes its effects.
    @inline(__always) func take(_ input: NodeCore.Input, _ bytes: RawSpan) -> NodeCore.Progress {
        tenants.isEmpty ? take(input, bytes, own) : takeAmongTenants(input, bytes)
    }

    @inline(never) private func takeAmongTenants(_ input: NodeCore.Input, _ bytes: RawSpan) -> NodeCore.Progress {
        if case .sessionAuthenticated(let session, let identity, let ref) = input {
            authenticate(session, identity, ref)
            return .unanswered
        }
        var input = input
        let instance: Instance = tenants.route(&input) ?? own
        return take(input, bytes, instance)
    }

    private func take(_ input: NodeCore.Input, _ bytes: RawSpan, _ instance: Instance) -> NodeCore.Progress {
        defer { carryOut(instance) }
        guard input.needsAttachment else { return instance.take(input, bytes, at: loop.now) }
        return instance.take(withAttachment(input, instance), bytes, at: loop.now)
    }

    @inline(never) private func withAttachment(_ input: NodeCore.Input, _ instance: Instance) -> NodeCore.Input {
        guard case .request(let id, let request, let credential, let token, let ack) = input else { return input }
        let completed = attachment(for: request, instance).map(request.attaching) ?? request
        return .request(id, completed, by: credential, after: token, ack: ack)
    }

    /// The data that the server attaches to a request because the core cannot produce it: random key material, a new
    /// token, or measurements.
    private func attachment(for request: Request, _ instance: Instance) -> (any Sendable)? {
        let type = request.endpoint?.operation.attachment
        if type == KeyMaterial.self {
            let documents = tenants.current.compactMapValues { tenants.instances[$0.id] }.mapValues {
                $0.core.engine.kernel.documents
            }
            return KeyMaterial(SystemCipher.randomBytes(36), tenants: documents) { $0.fingerprint }
        }
        if type == HostUsage.self { return usage(around: instance) }
        if type == NewToken.self {
            return try? CredentialReader.draw(
                own.core.engine.kernel.cluster.secrets?.fingerprint, tenant: instance.tenant)
        }
        if loop.now >= warnings.allowed { checkWarnings() }
        let metrics = ServerMetrics(
            clients: clients.metrics, links: links.counters, traffic: links.traffic, datagrams: datagrams.counters,
            turns: turns, longestTurnMicroseconds: loop.longestTurn(), processorMicroseconds: ProcessorClock.now(),
            disk: instance.store?.health, traces: traces?.counts ?? TraceExporter.Counts(),
            certificateExpiryMs: certificates.expiryMs, levels: clients.levels, warnings: warnings.monitor.warnings)
        return metrics.status(tenantProblem: tenantProblem)
    }

    /// The URLs of the members that have been away for so long that they are only on the roster, and whose pages may still
    /// use this node. Another machine may have taken such an address, so a cluster with a key trusts it only with TLS.
    private var trustedAbsentURLs: [String] {
        let hasKey = own.core.engine.kernel.cluster.secrets != nil
        return own.core.engine.kernel.cluster.membership.absentMembers
            .filter { !own.core.engine.kernel.cluster.removed.contains($0.replica) }
            .compactMap(\.url).filter { !hasKey || $0.hasPrefix("https://") }
    }

    /// Notifies the client side and the tenants' cores when the set of nodes has changed.
    private func announceMembers() {
        let now = own.core.engine.kernel.cluster.membership.members.compactMap(\.url)
        clients.members = now + trustedAbsentURLs
        if now != members {
            members = now
            let before = certificates.constraints
            certificates.members = own.core.engine.kernel.cluster.membership.members.map {
                (name: $0.name, url: $0.url)
            }
            if certificates.constraints != before { publishAuthorities() }
        }
        let addresses = pubSubAddress.isEmpty ? [] : own.core.natsAddresses
        if addresses != natsAddresses {
            natsAddresses = addresses
            clients.nats.addresses = addresses
        }
        guard !tenants.isEmpty else { return }
        for tenant in tenants.instances.values {
            let missed = tenant.core.engine.removalState.missedRemovals(
                at: own.core.engine.removalState, removed: own.core.engine.kernel.cluster.removed,
                tenant.core.engine.handover, tenant.core.engine.kernel)
            for node in missed { feed(.removed(node), to: tenant) }
        }
        let peers = peers
        guard peers != announcedPeers else { return }
        announcedPeers = peers
        for tenant in tenants.instances.values { feed(.seeds(peers), to: tenant) }
    }

    private func takeDiskResults(of instance: Instance) {
        for result in instance.store?.takeResults() ?? [] {
            if case .failed(let reason) = result {
                // Stopping is safe: every acknowledged write is on the disk, and responses that still wait for it are
                // never sent.
                log(
                    .error,
                    "the disk failed: \(reason); the node is stopping because it cannot store writes; repair the disk, "
                        + "then start it again")
                exitCode = 1
                return loop.stop()
            }
            feed(.disk(result), to: instance)
        }
        for result in instance.store?.archive?.takeResults() ?? [] { feed(.archive(result), to: instance) }
        for result in instance.blobs.results.take() { feed(.blob(result), to: instance) }
    }

    // MARK: - Out

    private func carryOut(_ instance: Instance) {
        guard !instance.effects.list.isEmpty || !instance.effects.bytes.isEmpty else { return }
        // Move the effects out, because executing one may feed the core another input. The buffer is moved back for
        // reuse.
        var work = Effects()
        swap(&work, &instance.effects)
        if instance === own {
            perform(work.list, work.bytes.span.bytes)
        } else {
            perform(work.list, work.bytes.span.bytes, of: instance)
        }
        work.removeAll()
        swap(&work, &instance.effects)
    }

    func setDeadline() {
        let wakes = tenants.instances.values.reduce(own.wake) { min($0, $1.wake) }
        loop.deadline = min(wakes, leavingUntil ?? .max, certificates.deadline, warnings.due, machine.due)
    }

    func perform(_ list: [Effect], _ bytes: RawSpan) {
        let clients = clients!
        for effect in list {
            switch effect {
            case .datagram(let to, let range) where to.isGroup:
                datagrams.join(SocketAddress(to))
                datagrams.send(bytes.extracting(range), toGroup: SocketAddress(to))
            case .datagram(let to, let range): datagrams.send(bytes.extracting(range), to: SocketAddress(to))
            case .keys(let secrets): use(secrets)
            case .dial(let address): links.dial(SocketAddress(address))
            case .requireVersion(let version): own.store?.require(version)
            case .resolveSeeds: seeds.look()
            case .write(let link, let range): links.write(TransportLinkID(link.rawValue), bytes.extracting(range))
            case .hangUp(let link, let flush): links.hangUp(TransportLinkID(link.rawValue), flush: flush)
            case .wake(let at):
                own.wake = at.microseconds
                setDeadline()
            case .tenants(let identities): use(tenants: identities)
            case .removed(let node): for tenant in tenants.instances.values { feed(.removed(node), to: tenant) }
            case .log(let level, let text): log(level, text)
            case .spans(let spans): traces?.add(spans)
            case .disk(let job): submit(.disk(job), of: own)
            case .archive(let job): submit(.archive(job), of: own)
            case .blob(let job): own.blobs.add(job)
            case .left:
                own.hasLeft = true
                stopIfDone()
            case .reply, .stream, .relay, .send, .message, .notify, .close, .setChannel, .broadcast, .closeChannel,
                .leaving:
                clients.perform(effect, bytes)
            }
        }
    }

    // MARK: - Leaving

    /// Leaves the cluster gracefully. A second call stops the node at once.
    private func leave(_ why: String) {
        guard leavingUntil == nil else { return loop.stop() }
        log(.info, "leaving the cluster (\(why))")
        manager?.stopping()
        leavingUntil = loop.now + Self.drainMicroseconds
        loop.deadline = min(loop.deadline, loop.now + Self.drainMicroseconds)
        announceMembers()
        clients.nats.beginLameDuck()
        for tenant in tenants.instances.values { feed(.leave, to: tenant) }
        feed(.leave)
    }

    /// All clients have gone.
    private func drained() {
        hasDrained = true
        stopIfDone()
    }

    func stopIfDone() {
        if own.hasLeft, tenants.isEmpty, hasDrained { loop.stop() }
    }
}

// Converts between the address types of the modules `Transport` and `Gossip`.
extension SocketAddress {
    init(_ address: Address) { self.init(high: address.high, low: address.low, port: address.port) }
}

extension Address {
    init(_ address: SocketAddress) { self.init(high: address.high, low: address.low, port: address.port) }
}
