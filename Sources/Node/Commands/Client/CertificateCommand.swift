import CLISupport
import Glibc
import Transport

struct CertificateCommand: Command {
    var source = KeySource()
    var name = ""
    var lifetimeMs: UInt64 = 30 * 86_400_000

    static let page = HelpPage(
        name: "cert", summary: "Make a certificate with which a client proves its name over TLS.",
        detail: """
            Prints the certificate and its key as PEM. Whoever has them is the agent of that name, at every node, until the
            certificate ends or the cluster's key is dropped: nobody can revoke one certificate.
            """,
        examples: [
            ("cert ada --data ~/hypha > ada.pem", "then: curl --cert ada.pem https://10.0.0.5:5443/api/access/me")
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "For whom it is; agents use their id")] }
    static var flags: [Flag<Self>] {
        [
            .value(
                "for", "DURATION", \.lifetimeMs, "When it ends", default: "30d", variable: false,
                Read.duration(60_000...365 * 86_400_000))
        ] + KeySource.flags(\.source)
    }

    func run() throws {
        guard (1...64).contains(name.utf8.count) else { throw Problem("a name in a certificate has 1 to 64 bytes") }
        guard let key = try source.key() else {
            throw Self.refusal(
                "name the data directory of a node here (--data), or a file with the cluster's key (--key-file)")
        }
        var random = [UInt8](repeating: 0, count: 40)
        guard getentropy(&random, random.count) == 0 else { throw Problem("this system gives no random numbers") }
        let authority = ClusterAuthority.make(try OpenSSL.shared.get(), key: key)
        say(authority.certificate(for: name, seconds: Int(lifetimeMs / 1_000), random: random))
    }
}
