@testable import JSON

/// Hypha's own `UUID`, for files that also import Foundation's.
typealias EventID = UUID
