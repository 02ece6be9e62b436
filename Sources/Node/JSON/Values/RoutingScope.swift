/// The scopes `paths.CAPABILITY`, in which nodes record how well each agent has done the tasks of a capability. Nodes route
/// tasks by them, so a wildcard in a grant or in a bridge's filter does not let anyone else write there.
package enum RoutingScope {
    package static let firstSegment = "paths"

    /// The scope of a capability. It has one signal for each agent.
    package static func name(for capability: Name) -> Name { "\(firstSegment).\(capability)" }

    /// Whether a scope is one of these, or a pattern names them without a leading wildcard.
    package static func isNamed(by text: String) -> Bool { text.utf8.starts(with: "\(firstSegment).".utf8) }
}
