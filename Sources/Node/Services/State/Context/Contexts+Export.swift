import CRDT
import Engine
import JSON
import ServiceKit

extension Contexts {
    package static let exports: [ExportRule] = [
        ExportRule(.context) { document, options, tx in
            guard document.contents.count == 1, let stored = try entries.entries(in: document.stored).first else {
                throw NodeError.invalid("expected one key; export it again")
            }
            let (key, entry) = (Key(document.key, stored.key), stored.value)
            guard entry.untilMs ?? .max > tx.nowMs else { return .omitted(reason: "it has expired") }
            let old = try key.entry(tx)
            return options.decide(exists: old != nil, isSame: old?.value == entry.value) { tx in
                if key.stamp(tx) == nil { try tx.with(Self.self) { try $0.checkCapacity(for: key, $1) } }
                try document.write(&tx)
                if let untilMs = entry.untilMs { try note(key, expiresAt: untilMs, &tx) }
            }
        }.with { $0.prepare = { documents in { try split($0, documents) } } },
        .whole(.contextPatches).preparing { _ in [] },
        // The import of each key writes its expiry.
        .whole(.contextExpiry).preparing { _ in [] },
    ]

    /// Splits a namespace into its keys, each with the result of all its patches.
    private static func split(_ namespace: ExportedDocument, _ documents: DocumentMap) throws -> [ExportedDocument] {
        var whole = namespace
        for (at, field) in namespace.stored.enumerated() {
            guard let stored = try entries.entries(in: [field]).first, stored.value.patched != nil else { continue }
            var entry = stored.value
            try Key(namespace.key, stored.key).complete(&entry, in: documents)
            entry.patched = nil
            whole.contents[at].value = entry.encoded()
        }
        return whole.split { $0.dropping(bytes: entries.prefix.utf8.count) }
    }
}
