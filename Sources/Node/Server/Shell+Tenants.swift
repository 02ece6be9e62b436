import Access
import CRDT
import CLISupport
import Engine
import Gossip
import NodeCore
import Transport

/// Starts and stops the tenants' cores, which share the node's sockets.
extension Shell {
    /// Starts the cores of new tenants, and lets those of removed ones leave.
    func use(tenants identities: [TenantIdentity]) {
        guard let secrets = certificates.secrets, let library = try? OpenSSL.shared.get(),
            let clusterID = own.core.engine.kernel.cluster.id
        else { return }
        let removed = tenants.current.values.filter { old in !identities.contains { $0.id == old.id } }
        tenants.current = Dictionary(identities.map { ($0.name, $0) }) { $1 }
        // The node's own core refuses further requests of a removed tenant. Stop pipelining them, so that the refusals do
        // not overtake responses that the tenant's core still holds.
        if !removed.isEmpty { clients.callers.removeAll() }
        for identity in removed {
            guard let tenant = tenants.instances[identity.id] else { continue }
            log(.info, "no longer serving the tenant \(identity.name)")
            feed(.leave, to: tenant)
        }
        let hosts = own.core.engine.kernel.hostRoster
        for identity in identities where tenants.instances[identity.id] == nil {
            var settings = settings
            (settings.tenant, settings.replica) = (identity.name, Self.freshReplica())
            settings.cluster += "/\(identity.name)"
            settings.secrets = Instance.secrets(of: identity.id, from: secrets, library)
            settings.searchesNetwork = false
            (settings.anonymous, settings.networkAnonymous) = (.none, .none)
            (settings.seeds, settings.hosts) = (peers, hosts)
            settings.inheritsVote = tenants.olderThanVote?.contains(identity.id) == false
            settings.joins = settings.joins || !peers.isEmpty || own.core.engine.kernel.cluster.roster.members.count > 1
            settings.founding = .shared(clusterID, isFounder: isFounder(of: identity))
            do {
                guard let number = tenants.freeNumber else {
                    throw Problem("too many removed tenants are still stopping; restart this node")
                }
                let path = TenantDirectories.path(of: identity.id, in: directory)
                let store = try own.store.map {
                    try DurableStore(path, supporting: settings.supportedVersions, sharingDiskWith: $0, log: log)
                }
                settings.archiveBytes = (settings.archiveBytes + 15) / 16
                let tenant = try start(settings, store, realm: identity.id, number: number)
                tenants.add(tenant)
                useLinkKeys()
                log(.info, "serving the tenant \(identity.name) (\(identity.id))")
                feed(.tick, to: tenant)
            } catch {
                log(.error, "cannot serve the tenant \(identity.name): \(error)")
            }
        }
    }

    /// Whether this node founds the tenant's cluster, because it has created the tenant or is the only member.
    private func isFounder(of identity: TenantIdentity) -> Bool {
        let (cluster, me) = (own.core.engine.kernel.cluster, own.core.engine.kernel.replica)
        return identity.creators.contains { cluster.log.node(of: $0) == me } || cluster.roster.members.count == 1
    }

    /// A problem of a tenant's core that makes the whole node unfit. Joining a tenant that was created while this node
    /// was running is none, or each new tenant would take all other nodes out of service for a moment.
    var tenantProblem: HealthProblem? {
        let problems = tenants.instances.values.compactMap { $0.core.engine.problem }
        if let fault = [.filesMissing, .diskFull, .diskStuck].first(where: problems.contains) { return fault }
        if tenants.current.values.contains(where: { tenants.instances[$0.id] == nil }) { return .tenantFailed }
        if problems.contains(.copyingMissed) { return .copyingTenant }
        // The list is the core's, because a durable node starts the tenants only after its next commit.
        let isIncomplete = own.core[Access.self].tenants.contains { identity in
            guard identity.createdMs <= startedMs else { return false }
            guard let tenant = tenants.instances[identity.id] else { return tenants.current[identity.name] == nil }
            return !tenant.core.engine.hasFullCopy
        }
        return isIncomplete && certificates.secrets != nil ? .copyingTenant : nil
    }

    /// Passes the cluster's roster to the tenants' cores, if it has changed.
    func announceRoster() {
        guard !tenants.current.isEmpty, tenants.hosts?.version != own.core.engine.kernel.cluster.memberChanges else {
            return
        }
        let hosts = own.core.engine.kernel.hostRoster
        tenants.hosts = hosts
        for tenant in tenants.instances.values { feed(.hosts(hosts), to: tenant) }
    }

    /// Passes the cluster's prices to the tenants' cores that do not have them yet.
    func announcePrices() {
        guard !tenants.isEmpty else { return }
        let version = own.core.pricesVersion
        for tenant in tenants.instances.values where tenant.pricesVersion != version {
            tenant.pricesVersion = version
            feed(.prices(own.core.prices), to: tenant)
        }
    }

    /// Notifies each core of the memory and the space for blobs that the others use, if either has changed by a thousandth
    /// of its limit.
    func announceUsage() {
        guard !tenants.isEmpty || own.neighbours != (0, 0) else { return }
        let memory = instances.reduce(0) { $0 + $1.core.engine.documentsBytes }
        let blobs = instances.reduce(0) { $0 + $1.core.engine.blobs.liveBytes }
        for instance in instances {
            let bytes = memory - instance.core.engine.documentsBytes
            let blobBytes = blobs - instance.core.engine.blobs.liveBytes
            let hasNewMemory = abs(bytes - instance.neighbours.bytes) > settings.documentsBytes / 1_024
            let hasNewBlobs = abs(blobBytes - instance.neighbours.blobBytes) > settings.blobs.totalBytes / 1_024
            guard tenants.isEmpty || hasNewMemory || hasNewBlobs else { continue }
            instance.neighbours = (bytes, blobBytes)
            feed(.neighbours(bytes: bytes, blobBytes: blobBytes), to: instance === own ? nil : instance)
        }
    }

    func usage(around instance: Instance) -> HostUsage {
        let totals = (instance === own ? Array(tenants.instances.values) : []).map {
            ($0.tenant, UsageReport.total(of: $0.core.engine, storeBytes: $0.store?.health?.usedBytes ?? 0))
        }
        return HostUsage(
            storeBytes: instance.store?.health?.usedBytes ?? 0, tenants: Dictionary(totals, uniquingKeysWith: +))
    }

    /// Keeps `Tenants.olderThanVote` up to date.
    func noteAdmission() {
        guard own.core.engine.kernel.admission == .voter else { return tenants.olderThanVote = nil }
        guard tenants.olderThanVote == nil else { return }
        tenants.olderThanVote = Set(Access.identities(own.core.engine.kernel.documents).map(\.id))
    }

    /// Gives a core the settings that take effect without a restart.
    func useSettings(in instance: Instance, isKeyOptional: Bool = false) {
        feed(
            .settings(
                clusterSize: settings.clusterSize,
                clockWaitMs: settings.clockWaitMs, ackTimeoutMs: settings.ackTimeoutMs, isKeyOptional: isKeyOptional),
            to: instance)
    }

    /// The addresses of the other nodes. Each also runs the cores of all tenants.
    var peers: [Address] {
        let members = own.core.engine.kernel.cluster.membership.members.filter {
            $0.isPresent && $0.replica != own.core.engine.kernel.replica
        }
        return members.map(\.gossip) + knownSeeds.addresses.map { Address($0) }
    }

    /// Re-authenticates a client on `/ws`. If its tenant changes, the session moves to that tenant's core.
    func authenticate(_ session: SessionID, _ identity: Credential.Identity, _ ref: [UInt8]?) {
        let old = tenants[session.rawValue]
        let resolved = tenants.resolve(identity)
        let new = resolved?.0
        let plain = resolved?.1 ?? identity
        if old !== new {
            // A session that was refused or has ended stays closed.
            guard let caller = (old ?? own).core.engine.sessions[session]?.caller else { return }
            feed(.sessionClosed(session), to: old)
            clients.perform(.setChannel(session, nil), RawSpan())
            tenants[session.rawValue] = new
            feed(.sessionOpened(session, by: Credential(caller.agent, plain)), to: new)
        }
        feed(.sessionAuthenticated(session, plain, ref: ref), to: new)
    }

    /// Executes the effects of a tenant's core.
    func perform(_ list: [Effect], _ bytes: RawSpan, of tenant: Instance) {
        for effect in list {
            switch effect {
            case .datagram(let to, let range):
                var marked: [UInt8] = []
                for at in 0..<Instance.markBytes {
                    marked.append(UInt8(truncatingIfNeeded: Instance.mark(of: tenant.realm) >> (8 * at)))
                }
                marked.append(copying: bytes.extracting(range))
                datagrams.send(marked.span.bytes, to: SocketAddress(to))
            case .keys: useLinkKeys()
            // A tenant's link may bring the version before the node's own does.
            case .requireVersion(let version): for store in [own.store, tenant.store] { store?.require(version) }
            case .dial(let address): links.dial(SocketAddress(address), realm: tenant.realm)
            case .wake(let at):
                tenant.wake = at.microseconds
                setDeadline()
            case .log(let level, let text): log(level, "tenant \(tenant.tenant): \(text)")
            case .disk(let job): submit(.disk(job), of: tenant)
            case .archive(let job): submit(.archive(job), of: tenant)
            case .blob(let job): tenant.blobs.add(job)
            case .left:
                tenant.close()
                tenants.remove(tenant)
                // Closes the tenant's links, and refuses new ones from nodes that still run it.
                useLinkKeys()
                stopIfDone()
            // The node's own core handles these on behalf of all tenants.
            case .spans(let spans): traces?.add(spans)
            case .resolveSeeds, .tenants, .removed, .leaving: break
            case .reply(let id, _, _):
                if clients.server.pendingRequests(of: ConnectionID(id.rawValue)) <= 1 { tenants[id.rawValue] = nil }
                clients.perform(effect, bytes)
            case .relay(let relayed):
                if case .response = relayed.kind { tenants[relayed.connection] = nil }
                clients.perform(effect, bytes)
            case .write, .hangUp: perform([effect], bytes)
            case .stream, .send, .message, .notify, .close, .setChannel, .broadcast, .closeChannel:
                clients.perform(tenant.forClients(effect), bytes)
            }
        }
    }
}
