import JSON

/// The API reference generated from the route table: an OpenAPI description and an HTML page.
package struct APIReference: Sendable {
    package let version: String
    package let operations: [Operation]
    /// The named schemas that the operations refer to, in order of first use.
    package private(set) var schemas: [(name: String, schema: Schema)] = []

    package init(version: String, operations: [Operation]) {
        (self.version, self.operations) = (version, operations)
        var open = operations.flatMap { operation in
            operation.parameters.map(\.schema) + [operation.body?.schema].compactMap(\.self)
                + operation.allStatuses.compactMap(\.schema)
        }[...]
        var found: [(name: String, schema: Schema)] = []
        while let schema = open.popFirst() {
            _ = schema.json { name, build in
                guard !found.contains(where: { $0.name == name }) else { return .null }
                found.append((name, build()))
                open.append(found[found.count - 1].schema)
                return .null
            }
        }
        schemas = found
    }

    /// The groups of operations, in the order of their parts.
    package var tags: [Tag] { parts.flatMap(\.tags) }

    /// The parts that have operations, with their groups.
    var parts: [(part: ReferencePart, tags: [Tag])] {
        var seen: Set<String> = []
        let firsts = operations.filter { seen.insert($0.tag.name).inserted }
        return ReferencePart.all.map { (part: $0, tags: $0.tags(of: firsts)) }.filter { !$0.tags.isEmpty }
    }
}
