import CLISupport
import JSON
import Transport

/// The operator's credential. It is derived from a cluster key, whose holder already has full access.
package enum OperatorToken {
    package static let prefix = "hyo_"

    /// Derives the token from a key in the format that `hypha key new` prints.
    package static func make(from key: String) throws(Problem) -> String {
        try prefix + OpenSSL.required().derive(Array(key.utf8), for: "hypha operator token 1").hex
    }
}

extension OpenSSL {
    package static func required() throws(Problem) -> OpenSSL {
        do throws(LoadError) { return try shared.get() } catch { throw Problem(error.description) }
    }
}

/// Where operator commands find a cluster key: in the variable `HYPHA_KEY`, in a file, or in the data directory of a
/// local node.
package struct KeySource {
    package var keyFile = ""
    package var data = ""

    package init() {}

    package static func flags<Settings>(_ path: WritableKeyPath<Settings, KeySource>, readsVariables: Bool = true)
        -> [Flag<Settings>]
    {
        [
            .value(
                "data", "DIR", path.appending(path: \.data), "Read the cluster key from this local data directory",
                variable: readsVariables, Read.text),
            .value(
                "key-file", "FILE", path.appending(path: \.keyFile), "Read the cluster key from this file",
                variable: readsVariables, Read.text),
        ]
    }

    /// Returns the key from `HYPHA_KEY`, `--key-file` or `--data`, in that order; nil if none is given.
    package func key() throws(Problem) -> String? { try read()?.key }

    /// Returns the key, and the whole text of its source. That may be a pipe, which can be read only once.
    package func read() throws(Problem) -> (key: String, text: String)? {
        let process = ProcessEnvironment.current
        if let key = process.environment["HYPHA_KEY"], !key.isEmpty { return (trimmed(key), key) }
        let path = keyFile.isEmpty ? data.isEmpty ? "" : "\(data)/keys" : keyFile
        guard !path.isEmpty else { return nil }
        let text = try process.text(of: path)
        try KeyChecksum.verify(text, at: path)
        let lines = text.split(whereSeparator: \.isNewline).filter { !$0.hasPrefix("#") }
        let words = lines.flatMap { $0.split(whereSeparator: \.isWhitespace) }
        guard let key = words.first(where: { $0.hasPrefix("hyk1_") }) else {
            throw Problem("\(path) contains no cluster key")
        }
        return (String(key), text)
    }

    /// The operator's token, if there is a key.
    func token() throws(Problem) -> String? {
        try key().map { (key) throws(Problem) in try OperatorToken.make(from: key) }
    }
}
