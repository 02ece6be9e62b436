import JSON

/// What the table of routes says to clients: a description for programs, and a page for people.
package struct APIReference: Sendable {
    /// The version of the node.
    package let version: String
    package let operations: [Operation]
    package let schemas: [NamedSchema]

    package init(version: String, operations: [Operation], schemas: [NamedSchema]) {
        (self.version, self.operations, self.schemas) = (version, operations, schemas)
    }

    /// The parts of the reference, in the order of the routes.
    package var tags: [Tag] {
        var tags: [Tag] = []
        for operation in operations where !tags.contains(where: { $0.name == operation.tag.name }) {
            tags.append(operation.tag)
        }
        return tags
    }
}
