// Compiles a shader of ggml's Vulkan backend when it is first used. See vulkan.py.

#include <cstdlib>
#include <fstream>
#include <stdexcept>
#include <string>

// Replaces the compiler's arguments in `data` with SPIR-V, which lasts until the thread's next call.
inline void compile_shader(const void *&data, size_t &size) {
    std::string arguments(static_cast<const char *>(data), size);
    std::string path = SHADER_CACHE "/" + std::to_string(std::hash<std::string>()(arguments));
    if (!std::ifstream(path)) {
        std::string partial = "'" + path + "'.$$";
        std::string command = "'" GLSLC "' " + arguments + " -o " + partial;
        command += " && mv " + partial + " '" + path + "'";
        if (system(command.c_str()) != 0) throw std::runtime_error("this has failed: " + command);
    }
    thread_local std::string code;
    std::ifstream file(path, std::ios::binary);
    code.assign(std::istreambuf_iterator<char>(file), {});
    data = code.data();
    size = code.size();
}
