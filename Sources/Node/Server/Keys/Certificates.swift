import CLISupport
import Commands
import Gossip
import Transport

/// The TLS certificate that this node presents to remote clients: loaded from files, or signed by the cluster's own
/// authority.
final class Certificates {
    var secrets: Cluster.Secrets?
    /// The names and URLs of the cluster's nodes. Their host names without dots are added to the name constraints of
    /// the cluster's certificate authority, so that a client that trusts it can connect to every node.
    var members: [(name: String, url: String?)] = []
    var options: ServeCommand
    private let log: Log
    /// The hosts that were last reported as missing from the certificate.
    private var reported: [String] = []
    /// When the current certificate should be replaced, in milliseconds since the Unix epoch; nil if no listener uses
    /// TLS.
    private var renewAt: UInt64?

    /// Fingerprints of the authorities that may sign the certificates of clients.
    private(set) var clientAuthorities: Set<String> = []

    /// When the current certificate expires, in milliseconds since the Unix epoch; nil if no listener uses TLS.
    private(set) var expiryMs: UInt64?
    /// The contents of the certificate, key and client CA files when they were last loaded, even if that failed.
    private var loadedFiles: [String?] = []
    /// The value of `interfaces` when this node last issued its certificate.
    private var certifiedInterfaces: [String]?
    /// When to check for a renewed certificate, in microseconds of the event loop's clock.
    private var nextCheck: UInt64 = 0
    private var hasReportedExpiry = false

    private static let lifetimeMs: UInt64 = 60 * 86_400_000
    private static let checkIntervalMicroseconds: UInt64 = 2_000_000

    init(_ options: ServeCommand, _ secrets: Cluster.Secrets?, log: Log) {
        (self.options, self.secrets, self.log) = (options, secrets, log)
    }

    private var paths: [String] {
        [options.tlsCertificate, options.tlsKey, options.clientAuthorities].filter { !$0.isEmpty }
    }
    private var files: [String?] { paths.map { try? ProcessEnvironment.current.readFile($0) } }

    /// The hosts of the listeners that accept clients at every address of the machine.
    private var wildcards: [String] { options.clientAddresses.map(\.host).filter { $0 == "0.0.0.0" || $0 == "::" } }
    private var interfaces: [String] {
        NetworkInterface.addresses(includingIPv6: wildcards.contains("::"))
            .compactMap { HostPort("\($0.address)")?.host }
    }
    /// A machine can get an address after the node has started, for example from DHCP or a VPN.
    private var hasNewAddress: Bool {
        guard let certifiedInterfaces, !wildcards.isEmpty else { return false }
        return !Set(interfaces).isSubset(of: certifiedInterfaces)
    }

    /// When to call `isDue` again, in microseconds of the event loop's clock.
    var deadline: UInt64 { renewAt == nil || paths.isEmpty ? .max : nextCheck }

    /// Whether the certificate is near its end, or one of its files has changed. Tools such as certbot and cert-manager
    /// replace the files without a signal, often through symbolic links, so the contents are compared.
    func isDue(now: UInt64) -> Bool {
        guard let renewAt, now >= nextCheck else { return false }
        nextCheck = now + Self.checkIntervalMicroseconds
        let nowMs = WallClock.milliseconds()
        if let expiryMs, expiryMs <= nowMs, !hasReportedExpiry {
            hasReportedExpiry = true
            log(.error, "the TLS certificate has expired, and clients will refuse it; replace the file of --tls-cert")
        }
        return renewAt <= nowMs || files != loadedFiles || hasNewAddress
    }

    /// Issues or reloads the certificate; nil if no listener uses TLS.
    func renewed() throws -> TLSIdentity? { renewAt == nil ? nil : try identity() }

    /// The cluster's authorities, as PEM. The first one signs.
    var authorities: String { text(of: secrets?.authorities ?? []) }

    /// The authorities that may sign client certificates. `hypha cert` uses the one that a cluster key yields if it has
    /// nothing but that key.
    private func clientSigners(of ring: KeyRing?) -> [[UInt8]] {
        guard let ring, let cipher = secrets?.cipher else { return [] }
        let own = ring.keyset?.authorities ?? []
        return own + ring.live.map { cipher.authority(of: $0) }.filter { !own.contains($0) }
    }

    private func text(of authorities: [[UInt8]]) -> String {
        guard !authorities.isEmpty, let library = try? OpenSSL.shared.get() else { return "" }
        let constraints = constraints
        return authorities.map { ClusterAuthority.make(library, secret: $0, constraints: constraints).text }.joined()
    }

    /// The headers of `/authority.pem`.
    var authorityHeaders: HTTPHeaderLines {
        var headers = HTTPHeaderLines()
        guard let secrets, let fingerprint = secrets.fingerprint, let library = try? OpenSSL.shared.get() else {
            return headers
        }
        let tokens = secrets.ring.live.compactMap { try? OperatorToken.make(from: $0.text) }
        headers.add(
            "Hypha-Authority", ClusterAuthority.header(library, fingerprint: fingerprint, operatorTokens: tokens))
        return headers
    }

    /// The name constraints of `authorities`.
    var constraints: NameConstraints {
        let others = members.map { $0.name } + members.compactMap { Self.host(ofURL: $0.url ?? "") }
        return NameConstraints(hosts + others.sorted())
    }

    /// The names and addresses under which clients are expected to reach this node, besides those of its network
    /// interfaces.
    private var hosts: [String] {
        var all = [ProcessEnvironment.current.hostName] + options.host
        all += (options.http + options.nats).map { $0.host }
        if let host = Self.host(ofURL: options.publicURL) { all.append(host) }
        return all.filter { $0 != "0.0.0.0" && $0 != "::" }
    }

    private static func host(ofURL url: String) -> String? {
        guard let place = url.split(separator: "/").dropFirst().first else { return nil }
        return (HostPort(String(place)) ?? HostPort("\(place):443"))?.host
    }

    /// The TLS identity presented to clients. They may authenticate with certificates of their own.
    func identity() throws -> TLSIdentity {
        loadedFiles = files
        let identity = try newIdentity()
        var trusted = text(of: clientSigners(of: secrets?.ring))
        if !options.clientAuthorities.isEmpty {
            do { trusted += try ProcessEnvironment.current.readFile(options.clientAuthorities) } catch {
                throw Problem("--client-ca \(options.clientAuthorities): \(error)")
            }
        }
        identity.accept(clientsOf: Array(trusted.utf8))
        // A mistaken start must not end the schedules of certificate holders, although they cannot connect.
        let stored = try clientSigners(of: secrets?.trial?.stored).compactMap {
            ClusterAuthority.make(try OpenSSL.shared.get(), secret: $0).fingerprint
        }
        clientAuthorities = Set(identity.clientAuthorities + stored)
        (expiryMs, hasReportedExpiry) = (identity.expiryMs, false)
        return identity
    }

    private func newIdentity() throws -> TLSIdentity {
        let library = try OpenSSL.shared.get()
        renewAt = WallClock.milliseconds() + Self.lifetimeMs
        guard options.tlsKey.isEmpty else {
            return try TLSIdentity(library, certificate: options.tlsCertificate, key: options.tlsKey)
        }
        guard let secret = secrets?.authorities.first else {
            throw Problem("the cluster has no key to sign a certificate with")
        }
        let constraints = constraints
        let interfaces = interfaces
        certifiedInterfaces = interfaces
        if interfaces.isEmpty, !wildcards.isEmpty {
            log(
                .warning,
                "the certificate has no address of this machine: its network is down, or a sandbox forbids "
                    + "AF_NETLINK; allow that, or name the address in --http")
        }
        let wanted = Set(hosts + interfaces + ["127.0.0.1", "::1"]).sorted()
        let missing = wanted.filter { !constraints.permits($0) }
        if !missing.isEmpty, missing != reported {
            log(
                .warning,
                "the certificate omits \(missing.joined(separator: ", ")): the cluster's authority signs only private "
                    + "names and addresses; if clients use the omitted ones, provide a certificate with --tls-cert and "
                    + "--tls-key"
            )
        }
        reported = missing
        let authority = ClusterAuthority.make(library, secret: secret, constraints: constraints)
        return authority.identity(for: wanted) { SystemCipher.randomBytes(40) }
    }
}

extension Cluster.Secrets {
    /// The fingerprint of the authority that signs.
    var fingerprint: String? {
        guard let secret = authorities.first, let library = try? OpenSSL.shared.get() else { return nil }
        return ClusterAuthority.make(library, secret: secret).fingerprint
    }
}
