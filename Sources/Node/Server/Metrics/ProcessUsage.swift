import CLISupport
import Engine
import Glibc

/// The memory and the file descriptors of this process, as proc(5) reports them.
enum ProcessUsage {
    static func writeMetrics(into out: inout MetricsWriter) {
        if let residentBytes {
            out.gauge("resident_memory_bytes", "Resident memory (RSS) of the process.", residentBytes)
        }
        if let openDescriptors { out.gauge("open_descriptors", "Open file descriptors.", openDescriptors) }
        out.gauge("open_descriptors_limit", "The limit on open file descriptors.", sysconf(Int32(_SC_OPEN_MAX)))
    }

    private static var residentBytes: Int? {
        let fields = (try? ProcessEnvironment.current.readFile("/proc/self/statm"))?.split(separator: " ")
        return fields?.dropFirst().first.flatMap { Int($0) }.map { $0 * sysconf(Int32(_SC_PAGESIZE)) }
    }

    private static var openDescriptors: Int? {
        // Since Linux 6.2, the directory's size is the number of its entries, which saves listing them.
        var about = stat()
        if stat("/proc/self/fd", &about) == 0, about.st_size > 0 { return Int(about.st_size) }
        guard let directory = opendir("/proc/self/fd") else { return nil }
        defer { closedir(directory) }
        var count = 0
        while readdir(directory) != nil { count += 1 }
        // Leave out `.`, `..` and the descriptor of this listing.
        return count - 3
    }
}
