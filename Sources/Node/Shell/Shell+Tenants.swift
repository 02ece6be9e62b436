import CRDT
import Engine
import Gossip
import NodeCore
import Transport

/// The cores of tenants start, stop, and share the sockets.
extension Shell {
    /// Starts the cores of new tenants, and lets those of removed ones leave.
    func use(tenants names: [String]) {
        guard let secrets = certificates.secrets, let library = try? OpenSSL.shared.get() else { return }
        for name in names where tenants.instances[name] == nil {
            var settings = settings
            (settings.tenant, settings.replica) = (name, Self.freshReplica())
            settings.cluster += "/\(name)"
            settings.secrets = Instance.secrets(of: name, from: secrets, library)
            settings.searchesNetwork = false
            (settings.anonymous, settings.networkAnonymous) = (.none, .none)
            settings.seeds = peers
            settings.joins = settings.joins || !peers.isEmpty
            do {
                let path = "\(directory)/tenants/\(name)"
                let store = try directory.isEmpty ? nil : DurableStore(path, log: log)
                let tenant = try start(settings, store, number: tenants.freeNumber)
                tenants.add(tenant)
                useLinkKeys()
                log(.info, "serves the tenant \(name)")
                feed(.tick, to: tenant)
            } catch {
                log(.error, "the tenant \(name) is not served: \(error)")
            }
        }
        for (name, tenant) in tenants.instances where !names.contains(name) {
            log(.info, "serves the tenant \(name) no longer")
            feed(.leave, to: tenant)
        }
    }

    /// Where other nodes are: each has the cores of all tenants, too.
    var peers: [Address] {
        let members = own.core.engine.cluster.membership.members.filter {
            $0.isPresent && $0.replica != own.core.engine.replica
        }
        return members.map(\.gossip) + knownSeeds.addresses.map { Address($0) }
    }

    /// A client on `/ws` proves anew who it is. If it belongs to another tenant now, it leaves the one core for the other.
    func authenticate(_ session: SessionID, _ credential: Credential, _ ref: [UInt8]?) {
        let old = tenants[session.rawValue]
        var (new, plain) = (nil as Instance?, credential)
        if case .tenant(let name, let inner) = credential, let tenant = tenants.instances[name] {
            (new, plain) = (tenant, inner)
        }
        if old !== new {
            // A session that was refused or has ended stays closed.
            guard let caller = (old ?? own).core.engine.sessions[session]?.caller else { return }
            feed(.sessionClosed(session), to: old)
            clients.perform(.tune(session, nil), RawSpan())
            tenants[session.rawValue] = new
            feed(.sessionOpened(session, by: Claim(caller.agent, plain)), to: new)
        }
        feed(.sessionAuthenticated(session, plain, ref: ref), to: new)
    }

    /// Carries out what a tenant's core wants.
    func perform(_ list: [Effect], _ bytes: RawSpan, of tenant: Instance) {
        for effect in list {
            switch effect {
            case .datagram(let to, let range):
                var marked: [UInt8] = []
                for at in 0..<Instance.markBytes {
                    marked.append(UInt8(truncatingIfNeeded: Instance.mark(of: tenant.tenant) >> (8 * at)))
                }
                marked.append(copying: bytes.extracting(range))
                datagrams.send(marked.span.bytes, to: SocketAddress(to))
            case .keys: useLinkKeys()
            case .dial(let address): links.dial(SocketAddress(address), realm: tenant.tenant)
            case .wake(let at):
                tenant.wake = at.microseconds
                setDeadline()
            case .log(let level, let text): log(level, "tenant \(tenant.tenant): \(text)")
            case .disk(let job): tenant.store?.add(job)
            case .left:
                tenant.close()
                tenants.remove(tenant)
                stopIfDone()
            // The node's own core does this for all.
            case .seek, .tenants, .leaving: break
            case .reply(let id, _, _):
                tenants[id.rawValue] = nil
                clients.perform(effect, bytes)
            case .write, .hangUp: perform([effect], bytes)
            case .stream, .send, .message, .notify, .close, .tune, .broadcast, .closeChannel:
                clients.perform(tenant.forClients(effect), bytes)
            }
        }
    }
}
