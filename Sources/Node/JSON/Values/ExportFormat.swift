/// The constants that `hypha data export`, `hypha data import` and the nodes share (docs/reference/export.md).
package enum ExportFormat {
    /// A file holds stored fields, so a change of their meaning needs a new version, and a conversion in the import.
    package static let version = 1
    /// The limits of one request.
    package static let maximumLines = 256, maximumRequestBytes = 4 << 20
    /// A longer line is sent in pieces of this size.
    package static let pieceBytes = 1 << 20
}
