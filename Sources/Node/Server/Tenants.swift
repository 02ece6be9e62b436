import Engine
import NodeCore
import Transport

/// The tenants' cores on this node, and the routing of links, datagrams and clients to them. Everything else goes to
/// the node's own core.
struct Tenants {
    /// The running cores by tenant id, including those of removed tenants that are still leaving.
    private(set) var instances: [String: Instance] = [:]
    /// The tenants that exist, by name. New requests reach only these.
    var current: [String: TenantIdentity] = [:]
    /// The roster that the cores have last received.
    var hosts: HostRoster?
    /// The ids of the tenants that existed when this process first was a voter; nil while it is none.
    var olderThanVote: Set<String>?
    private var marks: [UInt64: Instance] = [:]
    private var links: [TransportLinkID: Instance] = [:]
    /// The core of each tenant client that has a pending request or an open stream.
    private var clients: [UInt64: Instance] = [:]

    var isEmpty: Bool { instances.isEmpty }

    mutating func add(_ instance: Instance) {
        instances[instance.realm] = instance
        marks[Instance.mark(of: instance.realm)] = instance
    }

    mutating func remove(_ instance: Instance) {
        instances[instance.realm] = nil
        marks[Instance.mark(of: instance.realm)] = nil
        links = links.filter { $0.value !== instance }
        clients = clients.filter { $0.value !== instance }
    }

    /// An unused instance number; nil if all are taken. It must fit the 8 bits that `Instance.channel` has for it.
    var freeNumber: UInt32? {
        let taken = Set(instances.values.map(\.number))
        return (UInt32(1)...255).first { !taken.contains($0) }
    }

    // MARK: - Peers

    subscript(link: TransportLinkID) -> Instance? {
        get { isEmpty ? nil : links[link] }
        set { links[link] = newValue }
    }

    /// The tenant's core that a datagram is for; nil for the node's own.
    func receiver(of datagram: RawSpan) -> Instance? {
        guard !isEmpty, datagram.byteCount > Instance.markBytes else { return nil }
        var mark: UInt64 = 0
        for at in 0..<Instance.markBytes {
            mark |= UInt64(datagram.unsafeLoad(fromByteOffset: at, as: UInt8.self)) << (8 * at)
        }
        return marks[mark]
    }

    // MARK: - Clients

    /// The tenant's core that serves a client; nil for the node's own.
    subscript(client: UInt64) -> Instance? {
        get { isEmpty ? nil : clients[client] }
        set { clients[client] = newValue }
    }

    /// Finds the tenant's core for a client's input, and strips the tenant from its credential. Nil for the node's own
    /// core, which refuses unknown tenants.
    mutating func route(_ input: inout NodeCore.Input) -> Instance? {
        switch input {
        case .request(let id, let request, var credential, let token, let ack):
            guard let instance = takeTenant(of: &credential) else { return nil }
            clients[id.rawValue] = instance
            input = .request(id, request, by: credential, after: token, ack: ack)
            return instance
        case .sessionOpened(let session, var credential):
            guard let instance = takeTenant(of: &credential) else { return nil }
            clients[session.rawValue] = instance
            input = .sessionOpened(session, by: credential)
            return instance
        case .requestClosing(let id): return clients[id.rawValue]
        case .requestAbandoned(let id): return clients.removeValue(forKey: id.rawValue)
        case .sessionClosed(let session): return clients.removeValue(forKey: session.rawValue)
        case .sessionText(let session, _), .sessionBinary(let session), .sessionEmptied(let session),
            .sessionOverran(let session, _):
            return clients[session.rawValue]
        default: return nil
        }
    }

    private func takeTenant(of credential: inout Credential) -> Instance? {
        guard let (instance, identity) = resolve(credential.identity) else { return nil }
        credential.identity = identity
        return instance
    }

    /// The core that a credential is for, and the credential without the tenant's name. Nil if it names no tenant, an
    /// unknown one, or an earlier tenant of the same name.
    func resolve(_ identity: Credential.Identity) -> (Instance, Credential.Identity)? {
        guard case .tenant(let name, let inner, let issuedMs) = identity, let tenant = current[name],
            issuedMs >= tenant.notBeforeMs, let instance = instances[tenant.id]
        else { return nil }
        return (instance, inner)
    }
}
