/// How grants spell the name of a capability. A capability may have any name, while a grant's pattern has no spaces and
/// gives a meaning to `.`, `*`, `>` and `{me}`.
package enum CapabilityGrant {
    /// The grant for every capability.
    package static let all = "work capability >"

    /// The grant for exactly one capability, such as `work capability web%20search` for `web search`.
    package static func text(for capability: Name) -> String { "work capability \(pattern(for: capability))" }

    /// The pattern that matches only this capability. Spaces, control characters, `%`, `*`, `>` and `{` are
    /// percent-encoded. So are the dots of a name that has an empty segment, or more segments than a pattern may have.
    package static func pattern(for capability: Name) -> Name {
        let segments = capability.text.utf8.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false)
        let keepsDots = segments.count <= 64 && !segments.contains(where: \.isEmpty)
        let special = keepsDots ? "%*>{" : "%*>{."
        var bytes: [UInt8] = []
        for byte in capability.text.utf8 {
            if byte <= UInt8(ascii: " ") || special.utf8.contains(byte) {
                bytes += ((byte < 16 ? "%0" : "%") + String(byte, radix: 16, uppercase: true)).utf8
            } else {
                bytes.append(byte)
            }
        }
        return Name(bytes: bytes)
    }
}
