import CLISupport
import Glibc
import Synchronization

/// The system's tz database, in `$TZDIR` or `/usr/share/zoneinfo`. Each file is read once, so a node needs a restart after an update.
enum TimeZoneFiles {
    private static let maximumBytes = 64 << 10
    private static let known = Mutex<[String: [UInt8]]>([:])

    @Sendable static func contents(of zone: String) -> [UInt8]? {
        // Zones start with a capital letter, unlike `localtime`, which differs between nodes.
        let isValid = zone.split(separator: "/", omittingEmptySubsequences: false).allSatisfy { part in
            part.first?.isUppercase == true
                && part.allSatisfy { $0.isASCII && ($0.isLetter || $0.isNumber || "_+-".contains($0)) }
        }
        guard isValid else { return nil }
        return known.withLock { known in
            let directory = getenv("TZDIR").map { String(cString: $0) } ?? "/usr/share/zoneinfo"
            if known[zone] == nil { known[zone] = try? readFile("\(directory)/\(zone)", enough: maximumBytes) }
            return known[zone]
        }
    }
}
