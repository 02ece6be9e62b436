/// The id of one TCP connection to a peer. The shell chooses it and never uses it again.
package struct LinkID: Hashable, Comparable, Sendable {
    /// The shell's number.
    package let rawValue: UInt64
    /// Wraps the shell's number.
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// By number.
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}
