import CLISupport
import Glibc
import Transport

struct CertificateCommand: Command {
    var source = KeySource()
    var name = ""
    var lifetimeMs: UInt64 = 30 * 86_400_000

    static let page = HelpPage(
        name: "cert", summary: "Create a TLS client certificate.",
        detail: """
            Prints the certificate and its private key as PEM. Every node authenticates their holder as the named
            agent until the certificate expires or the cluster key is dropped. A single certificate cannot be revoked.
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
        guard let key = try source.key() else {
            throw Self.usageError(
                "the cluster key is missing; pass a local node's data directory (--data) or a key file (--key-file)")
        }
        var random = [UInt8](repeating: 0, count: 40)
        guard getentropy(&random, random.count) == 0 else { throw Problem("cannot get random numbers from the system") }
        let authority = ClusterAuthority.make(try OpenSSL.shared.get(), key: key)
        printOutput(authority.certificate(for: name, seconds: Int(lifetimeMs / 1_000), random: random))
    }
}
