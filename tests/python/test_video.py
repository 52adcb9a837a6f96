"""The transcoding example."""

import json
import re
import sys

from support import EXAMPLES, Case, run


class VideoTest(Case):
    def test_transcoded_video_has_all_frames_in_order_and_its_audio(self) -> None:
        source, target = self.local / "source.mp4", self.local / "target.mp4"
        inputs = ["-f", "lavfi", "-i", "testsrc2=duration=12:rate=25", "-f", "lavfi", "-i", "sine=duration=12"]
        run("ffmpeg", *inputs, "-c:v", "mpeg4", "-g", "25", source)
        output = run(sys.executable, EXAMPLES / "transcode.py", source, target, "--seconds=1")
        self.assertEqual(output, "transcoded 12 pieces\n")
        video, audio = json.loads(run("ffprobe", "-show_streams", "-of", "json", target))["streams"]
        self.assertEqual((video["codec_name"], video["nb_frames"], audio["codec_type"]), ("h264", "300", "audio"))
        report = run("ffmpeg", "-i", source, "-i", target, "-lavfi", "psnr=stats_file=-", "-f", "null", "-")
        self.assertGreater(min(map(float, re.findall(r"psnr_avg:(\S+)", report))), 30)
