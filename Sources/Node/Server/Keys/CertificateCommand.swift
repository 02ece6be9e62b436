import CLISupport
import Commands
import Gossip
import Transport

struct CertificateCommand: Command {
    var source = KeySource()
    var name = ""
    var lifetimeMs: UInt64 = 30 * 86_400_000

    static let page = HelpPage(
        name: "cert", summary: "Create a TLS client certificate.",
        detail: """
            Prints the certificate and its private key as PEM. Every node authenticates their holder as the named
            agent until the certificate expires or the authority is replaced. A single certificate cannot be revoked.
            The authority's key is in the data directory, and in a copy of its file `keys`. With only a cluster key, the
            certificate may end when that key is dropped.
            """,
        examples: [
            ("cert ada --data ~/hypha > ada.pem", "then: curl --cert ada.pem https://10.0.0.5:5443/api/access/me")
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The subject; for an agent, its id")] }
    static var flags: [Flag<Self>] {
        [
            .value(
                "for", "DURATION", \.lifetimeMs, "How long the certificate is valid", default: "30d", variable: false,
                Read.duration(60_000...365 * 86_400_000))
        ] + KeySource.flags(\.source)
    }

    func run() throws {
        guard (1...64).contains(name.utf8.count) else { throw Problem("the name must have 1 to 64 bytes") }
        guard let secrets = try KeyStore(directory: source.data).secretsForSigning(source) else {
            throw Self.usageError(
                "the cluster key is missing; pass a local node's data directory (--data) or a key file (--key-file)")
        }
        var secret = secrets.authorities[0]
        if secrets.ring.keyset == nil, let key = secrets.liveKeys.first {
            secret = secrets.cipher.authority(of: key)
            let advice =
                source.data.isEmpty
                ? "pass a node's data directory with --data" : "let the node found or join its cluster first"
            printError("note: this certificate may end when the key \(key.id) is dropped; to avoid that, \(advice)")
        }
        let (authority, random) = (
            ClusterAuthority.make(try OpenSSL.shared.get(), secret: secret), SystemCipher.randomBytes(40)
        )
        printOutput(authority.certificate(for: name, seconds: Int(lifetimeMs / 1_000), random: random))
    }
}
