import JSON

/// The tokens of recent responses, including their prompts. A request that continues one is billed for all of them.
struct ResponseSizes: Sendable {
    private struct Key: Hashable {
        let provider: Name, id: String
    }

    private static let generation = 20_000, maximumIDBytes = 256

    private var newer: [Key: Int] = [:], older: [Key: Int] = [:]

    /// `id` is the provider's.
    func tokens(of id: String, at provider: Name) -> Int? {
        let key = Key(provider: provider, id: id)
        return newer[key] ?? older[key]
    }

    mutating func note(_ tokens: Int, of id: String, at provider: Name) {
        guard id.utf8.count <= Self.maximumIDBytes else { return }
        if newer.count >= Self.generation { (older, newer) = (newer, [:]) }
        newer[Key(provider: provider, id: id)] = tokens
    }
}
