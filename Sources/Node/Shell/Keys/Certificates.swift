import Gossip
import Tools
import Transport

/// What this node proves to clients of other machines: a certificate from files, or one that the cluster's own authority has signed.
final class Certificates {
    /// Nodes sign with the oldest key: clients have known its authority for longest.
    var secrets: Cluster.Secrets?
    private var options: ServeCommand
    /// When the present certificate should be replaced, in seconds of the wall clock; nil if no client needs one.
    private var renewAt: UInt64?

    /// Fingerprints of the authorities that may sign the certificates of clients.
    private(set) var clientAuthorities: Set<String> = []

    private static let lifetimeMs: UInt64 = 60 * 86_400_000

    init(_ options: ServeCommand, _ secrets: Cluster.Secrets?) { (self.options, self.secrets) = (options, secrets) }

    /// Whether the certificate is old.
    var isDue: Bool { renewAt.map { $0 <= WallClock.milliseconds() } ?? false }

    /// Takes over new names and files.
    func use(_ options: ServeCommand) { self.options = options }

    /// A new certificate; nil if no client needs one.
    func renewed() throws -> TLSIdentity? { renewAt == nil ? nil : try identity() }

    /// The authorities of all keys in use, as PEM. The first one signs.
    var authorities: [String] {
        guard let secrets, let library = try? OpenSSL.shared.get() else { return [] }
        return secrets.ring.live.reversed().map { ClusterAuthority.make(library, key: $0.text).text }
    }

    /// What clients know the authority by that signs.
    var fingerprint: String? {
        guard secrets != nil, let library = try? OpenSSL.shared.get() else { return nil }
        return Authority.fingerprints(library, of: Array((authorities.first ?? "").utf8)).first
    }

    /// What clients see. They may prove with certificates of their own who they are.
    func identity() throws -> TLSIdentity {
        let identity = try newIdentity()
        var trusted = authorities.joined()
        if !options.clientAuthorities.isEmpty {
            do { trusted += try Surroundings.current.readFile(options.clientAuthorities).get() } catch {
                throw Problem("--client-ca \(options.clientAuthorities): \(error)")
            }
        }
        identity.accept(clientsOf: Array(trusted.utf8))
        clientAuthorities = Set(identity.clientAuthorities)
        return identity
    }

    private func newIdentity() throws -> TLSIdentity {
        let library = try OpenSSL.shared.get()
        renewAt = WallClock.milliseconds() + Self.lifetimeMs
        guard options.tlsKey.isEmpty else {
            return try TLSIdentity(library, certificate: options.tlsCertificate, key: options.tlsKey)
        }
        guard let key = secrets?.ring.live.last else {
            throw Problem("the cluster has no key to sign a certificate with")
        }
        let authority = ClusterAuthority.make(library, key: key.text)
        let own = options.publicURL.split(separator: "/").last.flatMap { HostPort(String($0)) }?.host
        let names =
            ["localhost", Surroundings.current.hostName] + options.host + options.http.map(\.host) + [own ?? ""]
        let addresses =
            ["127.0.0.1", "::1"] + NetworkInterface.addresses().compactMap { HostPort("\($0.address)")?.host }
        func isAddress(_ name: String) -> Bool { SocketAddress.isNumeric(name[...]) }
        return authority.identity(
            names: Set(names.filter { !$0.isEmpty && !isAddress($0) }).sorted(),
            addresses: Set(addresses + names.filter { isAddress($0) && $0 != "0.0.0.0" && $0 != "::" }).sorted(),
            random: SystemCipher.randomBytes(40))
    }
}
