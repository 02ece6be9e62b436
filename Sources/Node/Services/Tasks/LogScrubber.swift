import JSON

/// Removes secrets from log lines: keys and tokens with known prefixes, values after words like `password`, JSON Web
/// Tokens and email addresses. In doubt it removes too much.
enum LogScrubber {
    static let mark = "[removed]"

    private static let beginnings = [
        "sk-", "pk-", "rk_", "hyt_", "ghp_", "gho_", "ghs_", "github_pat_", "glpat-", "xoxb-", "xoxp-", "xapp-", "AKIA",
        "ASIA", "AIza", "hf_",
    ]
    private static let names = [
        "password", "passwd", "secret", "token", "api_key", "apikey", "api-key", "authorization", "bearer",
        "credential", "private_key",
    ]

    /// Whether the value of a field or an assignment with this name is a secret. A count such as `tokens` is not.
    static func isSecret(name: String) -> Bool {
        names.contains(where: name.lowercased().hasSuffix)
    }

    static func clean(_ value: JSONValue) -> JSONValue {
        switch value {
        case .string(let text): .string(clean(text))
        case .array(let elements): .array(elements.map(clean))
        case .object(let members):
            .object(
                members.map {
                    ($0.key, isSecret(name: $0.key) && $0.value.string != nil ? .string(mark) : clean($0.value))
                })
        default: value
        }
    }

    static func clean(_ text: String) -> String {
        var out: [UInt8] = []
        var word: [UInt8] = []
        // Whether the previous word names a secret, so that the next one is its value.
        var isExpected = false
        func finish() {
            guard !word.isEmpty else { return }
            let text = String(decoding: word, as: UTF8.self)
            let isName = isSecret(name: text)
            if !isName, isExpected || isSecret(text) { out += Array(mark.utf8) } else { out += word }
            isExpected = isName
            word = []
        }
        for byte in text.utf8 {
            if (0x61...0x7a).contains(byte | 0x20) || (0x30...0x39).contains(byte) || byte >= 0x80
                || "_-.@+/~".utf8.contains(byte)
            {
                word.append(byte)
                continue
            }
            finish()
            // `password: x`, `"token": "x"` and `Bearer x` name a secret, `the token, which` does not.
            if !" :=\"'".utf8.contains(byte) { isExpected = false }
            out.append(byte)
        }
        finish()
        return String(decoding: out, as: UTF8.self)
    }

    private static func isSecret(_ word: String) -> Bool {
        if beginnings.contains(where: { word.hasPrefix($0) && word.utf8.count >= $0.utf8.count + 8 }) { return true }
        if word.hasPrefix("eyJ"), word.utf8.count(where: { $0 == UInt8(ascii: ".") }) == 2 { return true }
        let parts = word.split(separator: "@", omittingEmptySubsequences: false)
        return parts.count == 2 && !parts[0].isEmpty && parts[1].dropFirst().dropLast().contains(".")
    }
}
